"""Decide whether a new job is the same training as the one whose snapshot it has found.

Two setups of one training differ in many harmless ways: process ids, timestamps, free folder names, and everything that
follows from loading a user checkpoint. So a difference counts only with evidence:

- The contents of a configuration file always count.
- So does a changed environment variable or argument whose value the setup has kept or has used as a path.
- A changed source counts if the run has finished, because the new code would never run.

Unless the program has loaded a user checkpoint, these count too:

- The settings of the optimizers.
- The seed, the initial weights, and hyperparameters of unknown origin, such as those from the server of a sweep. They
  are ignored if the program draws a new seed at each start and no input has changed.
- Data and other settings, if a variable, a file or the source has changed.

The comparison happens where the program's outermost loop begins. If the program builds its optimizer inside that loop,
there is nothing to compare yet, and every changed input counts.
"""

import functools
import math
import os
import re
import shlex
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path

from lmres.adapters.snapshots.outputs import OutputKeeper
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.withheld import placeholder_of
from lmres.adapters.verification.verifier import join_findings
from lmres.autoresume.program import hyperparameters
from lmres.autoresume.program.inputs import ARGUMENT_PREFIX, hash_files
from lmres.autoresume.program.outputs import places
from lmres.autoresume.resume.attempt import ResumeAttempt, VariableWriter
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.snapshots.identity import describe_setup
from lmres.errors import StateMismatch
from lmres.link.code import CONFIG_SUFFIXES
from lmres.link.referenced_env import changed_names, value_digests
from lmres.system.advice import option_names
from lmres.system.file_clock import times_of
from lmres.system.log_output import write_log_line

MAX_MANUAL_SEED = 1_000_000
"""If the seeds of both jobs exceed this value, they are assumed to come from a clock or from system entropy."""
WEIGHT_TOLERANCE = 0.02
_CONFIG_NAME = re.compile(r"(^|_)(cfg|conf|config|args|opts?|options|settings|hps?|hparams|params)$")
_TIMESTAMP = re.compile(r"\d{6}|\d\d[-_:]\d\d[-_:]\d\d")


def check_new_job(
    attempt: ResumeAttempt,
    writer: VariableWriter,
    changes: SetupChanges,
    outputs: OutputKeeper,
    fail: Callable[[StateMismatch], None],
) -> None:
    """Raise ``StateMismatch`` if a new job is a different training from the one that took the snapshot.

    If the user chose the run id, the job may have different settings. Such a job is rejected only if the run has
    already finished and the job would not run any step.

    Args:
        attempt: The resume attempt, at the end of the setup.
        writer: Has the differences in the program's variables.
        changes: Classifies these differences.
        outputs: Knows where the earlier job has written.
        fail: Terminates the process, for a mismatch that shows only when the loop turns out to be empty.
    """
    settings = attempt.settings
    step = attempt.captured.step
    if not settings.is_new_job or settings.is_update:
        return

    changed: list[object] = []
    if not attempt.follows_rank0:
        identity = IdentityCheck(attempt, writer.setup_differences, changes)
        if settings.check_identity and (differences := identity.differences()):
            run_id = shlex.quote(os.environ.get("LMRES_RUN_ID", "RUN"))
            option = option_names().run_id
            raise StateMismatch(
                f"this job differs from the training run that saved step {step}: "
                f"{join_findings(differences)}. "
                f"Pass a new {option} to start from the beginning, or {option}={run_id} to continue that run"
            )
        if identity.changed_sources:
            files = join_findings(identity.changed_sources)
            write_log_line(f"lmres: this job continues from step {step} with edited code: {files}")
        changed += identity.initialization_differences()

    if attempt.resharding is not None:  # the resize report lists the changes
        return
    loaded = map(Path, attempt.user_checkpoints.loaded_paths)
    saved = [path for path in loaded if places.is_loop_output(attempt.engine, path)]
    own_paths = {str(each) for path in saved for each in (path, path.parent)}
    own_paths |= _new_output_folders(writer.setup_differences, outputs.output_folders())
    changed += writer.compare_jobs(settings.job_began_s, own_paths)
    if changed and settings.is_finished and attempt.engine.end_listener is not None:
        error = StateMismatch(
            f"the run already finished at step {step}, so this job would not train although its data or"
            f" settings differ: {join_findings(changed)}"
        )
        attempt.engine.end_listener.set_empty_loop_callback(functools.partial(fail, error))


def _new_output_folders(differences: Sequence[VariableDifference], old_folders: Collection[str]) -> set[str]:
    """Return the absolute paths that have replaced one of the earlier job's output folders in the variables.

    Such a folder may exist already and hold files, as data would. The snapshot may have only a hash of the old name.
    """
    names = {name for folder in old_folders for name in (folder, os.path.relpath(folder))}
    names |= {f"./{name}" for name in names} | {f"{name}/" for name in names}
    names |= set(map(placeholder_of, names))
    changed = (diff for diff in differences if type(diff.saved) is type(diff.live) is str)
    return {os.path.abspath(diff.live) for diff in changed if diff.saved in names}  # noqa: PTH100


class IdentityCheck:
    """Compares a new job's inputs and setup with those of the job that took the snapshot.

    Args:
        attempt: The new job's resume attempt, at the end of the setup.
        variables: How the program's variables differ from those in the snapshot.
        changes: Classifies these differences.
    """

    def __init__(
        self, attempt: ResumeAttempt, variables: Collection[VariableDifference], changes: SetupChanges
    ) -> None:
        self._attempt = attempt
        self._changes = replace(changes, before_load=None)
        self._variables = [diff for diff in variables if diff.is_from_setup]
        self._inputs = attempt.contents.inputs
        self._current = describe_setup(attempt.engine.objects, self._inputs, with_weights=not attempt.deferred_reads)
        self._original = attempt.engine.notes.identity
        self._is_built = self._current.seed is not None
        self._input_values: dict[str, str] = {}
        self._changed_variables: list[str] = []
        self._changed_files: list[str] = []

        original = self._original
        if original is not None and original.variables is not None and self._current.variables is not None:
            if original.rank == self._current.rank:
                self._input_values = self._inputs.variables(extra_names=original.variables)
                self._changed_variables = changed_names(original.variables, value_digests(self._input_values))
            if self._is_built:
                files = self._current.files
            else:
                files = hash_files(original.files)
            self._changed_files = [path for path, digest in files.items() if original.files.get(path, digest) != digest]

    @functools.cached_property
    def changed_sources(self) -> list[str]:
        """The program's own source files that differ from those of the run's first start."""
        if self._original is None:
            return []
        original = self._original.sources
        return [path for path, digest in hash_files(original).items() if digest != original[path]]

    def initialization_differences(self) -> list[str]:
        """Return how the seed and the initial weights differ."""
        original = self._original
        current = self._current
        if (
            original is None
            or original.rank != current.rank
            or self._has_loaded_user_checkpoint()
            or self._has_random_seed()
        ):
            return []
        if None not in (original.seed, current.seed) and original.seed != current.seed:
            return [f"the seed was {original.seed}, is {current.seed}"]
        if self._attempt.resharding is None and _weights_differ(original.weights, current.weights):
            return ["the initial weights differ"]
        return []

    def differences(self) -> list[str]:
        """Return the evidence that this is a different training, causes first. Empty if the job may resume."""
        config_files = [path for path in self._changed_files if path.endswith(CONFIG_SUFFIXES) or not self._is_built]
        used_variables = [name for name in self._changed_variables if self._is_used(name)]
        effects = [*self.initialization_differences(), *map(str, self._value_differences())]
        if self._attempt.settings.is_finished:
            effects += [f"the file {path} has changed" for path in self.changed_sources]
        if not (config_files or used_variables or effects):
            return []

        variables = used_variables or self._changed_variables
        files = config_files or self._changed_files
        causes = [f"{_describe_input(name)} has changed" for name in variables]
        causes += [f"the file {path} has changed" for path in files]
        return causes + effects

    def _value_differences(self) -> list[VariableDifference]:
        """Return the changed settings and data that count as evidence by the rules in the module docstring."""
        attempt = self._attempt
        if attempt.resharding is not None or self._has_loaded_user_checkpoint():
            return []

        earlier = attempt.captured.metadata.set_up
        current = attempt.contents.setup_metadata
        changes = self._changes
        if changes.has_read_resume_step(self._variables):
            return []

        differences = hyperparameters.diff_settings(earlier.built, current.built)
        are_inputs_unknown = self._original is None or self._original.variables is None
        if self._has_changed_inputs() or are_inputs_unknown or self.changed_sources:
            data_changes = changes.data_changes(self._variables, attempt.settings.job_began_s, ())
            differences += [diff for diff in data_changes if changes.classify(diff) != "name"]
            differences += changes.select(self._variables, "setting")
        elif not self._has_random_seed():
            differences += filter(_is_hyperparameter, changes.select(self._variables, "setting"))
        return differences

    def _has_changed_inputs(self) -> bool:
        return bool(self._changed_variables or self._changed_files)

    def _has_random_seed(self) -> bool:
        """Return whether the program seems to draw a new seed at each start."""
        if self._original is None or self._original.seed == self._current.seed or self._has_changed_inputs():
            return False
        return min(self._original.seed or 0, self._current.seed or 0) > MAX_MANUAL_SEED

    def _has_loaded_user_checkpoint(self) -> bool:
        """Return whether the setup may have loaded what the earlier job's loop has written."""
        engine = self._attempt.engine
        if self._current.rank and not self._has_changed_inputs():
            return True  # rank 0 may have loaded a checkpoint and sent its values to this rank
        if not self._inputs.is_started:
            return self._attempt.user_checkpoints.variables_before_load is not None

        loop_outputs = {path for path in self._inputs.paths if places.is_loop_output(engine, path)}
        if self._original is not None and not any(optimizer.state for optimizer in engine.objects.optimizers):
            loop_outputs -= self._original.files.keys()  # an input of the first start, which someone has replaced
        return bool(loop_outputs) or self._inputs.has_unnamed_load

    def _is_used(self, name: str) -> bool:
        """Return whether a changed environment variable or argument affected the setup's values or files.

        A value that contains a timestamp counts only if it names an input file.
        """
        value = self._input_values.get(name, "")
        earlier_files = {} if self._original is None else self._original.files
        earlier_contents = {(Path(path).name, digest) for path, digest in earlier_files.items()}
        new_files = [
            path
            for path, digest in self._current.files.items()
            if path not in earlier_files and value in path and (Path(path).name, digest) not in earlier_contents
        ]

        if _TIMESTAMP.search(value) and not value.isdecimal():
            return any(map(self._is_input, new_files))
        if not self._is_built:
            return True
        if not value or self._original is None:
            return False
        if any(_matches_text(diff.live, value) and not _matches_text(diff.saved, value) for diff in self._variables):
            return True
        return len(value) >= places.MIN_NAME_LENGTH and bool(new_files)

    def _is_input(self, path: str) -> bool:
        """Return whether a file is older than this job, and was not written by an earlier job's training loop."""
        try:
            is_older = times_of(path, follow_symlinks=True).modified_s < self._attempt.settings.job_began_s
        except OSError:
            return False
        return is_older and not places.is_loop_output(self._attempt.engine, path)


def _describe_input(name: str) -> str:
    if name.startswith(ARGUMENT_PREFIX):
        return f"the program's {name}"
    return f"the environment variable {name}"


def _is_hyperparameter(diff: VariableDifference) -> bool:
    """Return whether a setting is part of a configuration, or has the name and the value of an environment variable."""
    if type(diff.live) not in (int, float, str) or type(diff.saved) is not type(diff.live):
        return False
    *holders, name = re.findall(r"\w+", diff.path.lower())
    if any(_CONFIG_NAME.search(holder) for holder in holders):
        return True
    return any(key.lower().endswith(name) and _matches_text(diff.live, text) for key, text in os.environ.items())


def _matches_text(value: object, text: str) -> bool:
    """Return whether a variable's value contains the input string ``text``, or is the number parsed from it."""
    if type(value) is str:
        return value == text or (len(text) >= places.MIN_NAME_LENGTH and text in value)
    try:
        return isinstance(value, (int, float)) and value == float(text)
    except ValueError:
        return False


def _weights_differ(original: Sequence[Sequence[float]], current: Sequence[Sequence[float]]) -> bool:
    """Return whether most sampled parameters differ. A single one may be uninitialized memory."""
    mismatches = []
    for before, after in zip(original, current, strict=False):
        if len({*before, *after}) > 1:  # a constant, such as a bias of zeros, shows nothing
            pairs = zip(before, after, strict=False)
            mismatches.append(not all(math.isclose(a, b, rel_tol=WEIGHT_TOLERANCE, abs_tol=1e-6) for a, b in pairs))
    return 2 * mismatches.count(True) > len(mismatches)
