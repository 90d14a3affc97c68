"""Decide whether a new job is the same training as the one whose snapshot it has found.

Two setups of one training differ in many harmless ways: process ids, timestamps, free folder names, and everything that
follows from loading the program's own checkpoint. So a difference counts only with evidence:

- The contents of a configuration file always count.
- So does a changed environment variable or argument whose value the setup has kept or has used as a path.
- A changed source counts if the run has finished, because the new code would never run.

Unless the program has loaded its own checkpoint, these count too:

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
from collections.abc import Collection, Sequence
from pathlib import Path

from lmres.adapters.program import tuning
from lmres.adapters.program.inputs import ARGUMENT, digests_of_files
from lmres.adapters.program.outputs import places
from lmres.adapters.resume.attempt import ResumeAttempt
from lmres.adapters.resume.changes import Changes
from lmres.adapters.snapshots.identity import IDENTITY, TrainingIdentity, describe_setup
from lmres.adapters.variables.compare import VariableDifference
from lmres.link.named_variables import CONFIG_SUFFIXES, changed_names, value_digests

MAX_TYPED_SEED = 1_000_000
"""Two larger seeds are taken to come from a clock or from the system's entropy."""
WEIGHT_TOLERANCE = 0.02
_CONFIGURATION = re.compile(r"(^|_)(cfg|conf|config|args|opts?|options|settings|hps?|hparams|params)$")
_TIMESTAMP = re.compile(r"\d{6}|\d\d[-_:]\d\d[-_:]\d\d")


class IdentityCheck:
    """Compares the setup that has just ended with the earlier job's.

    Args:
        attempt: The resume of a new job.
        variables: How the program's variables differ from those in the snapshot.
    """

    def __init__(self, attempt: ResumeAttempt, variables: Collection[VariableDifference]) -> None:
        self._attempt = attempt
        self._variables = [diff for diff in variables if diff.is_settled]
        self._inputs = attempt.contents.inputs
        self._now = describe_setup(attempt.engine.objects, self._inputs, with_weights=not attempt.unread)
        stored = attempt.engine.learned.get(IDENTITY)
        self._first = None if stored is None else TrainingIdentity(**stored)
        self._is_built = self._now.seed is not None
        self._values: dict[str, str] = {}
        self._changed_variables: list[str] = []
        self._changed_files: list[str] = []

        original = self._first
        if original is not None and original.variables is not None and self._now.variables is not None:
            if original.rank == self._now.rank:
                self._values = self._inputs.variables(known=original.variables)
                self._changed_variables = changed_names(original.variables, value_digests(self._values))
            if self._is_built:
                files = self._now.files
            else:
                files = digests_of_files(original.files)
            self._changed_files = [path for path, digest in files.items() if original.files.get(path, digest) != digest]

    @functools.cached_property
    def changed_sources(self) -> list[str]:
        """The program's own source files that differ from those of the run's first start."""
        if self._first is None:
            return []
        original = self._first.sources
        return [path for path, digest in digests_of_files(original).items() if digest != original[path]]

    def other_start(self) -> list[str]:
        """Return how the seed and the initial weights differ."""
        original = self._first
        current = self._now
        if original is None or original.rank != current.rank or self._has_loaded_own_checkpoint() or self._draws_seed():
            return []
        if None not in (original.seed, current.seed) and original.seed != current.seed:
            return [f"the seed was {original.seed}, is {current.seed}"]
        if self._attempt.resharding is None and _weights_differ(original.weights, current.weights):
            return ["the initial weights differ"]
        return []

    def differences(self) -> list[str]:
        """Return all evidence of another training, causes first. Empty if the job may continue from the snapshot."""
        config_files = [path for path in self._changed_files if path.endswith(CONFIG_SUFFIXES) or not self._is_built]
        used_variables = [name for name in self._changed_variables if self._is_used(name)]
        effects = [*self.other_start(), *map(str, self._other_values())]
        if self._attempt.settings.is_finished:
            effects += [f"the file {path} has changed" for path in self.changed_sources]
        if not (config_files or used_variables or effects):
            return []

        variables = used_variables or self._changed_variables
        files = config_files or self._changed_files
        causes = [f"{_described(name)} has changed" for name in variables]
        causes += [f"the file {path} has changed" for path in files]
        return causes + effects

    def _other_values(self) -> list[VariableDifference]:
        attempt = self._attempt
        if attempt.resharding is not None or self._has_loaded_own_checkpoint():
            return []

        earlier = attempt.captured.notes.set_up
        current = attempt.contents.set_up
        changes = Changes(earlier, current, before_load=None, is_new_job=True)
        if changes.has_read_step(self._variables):
            return []

        differences = tuning.changes(earlier.built, current.built)
        are_inputs_unknown = self._first is None or self._first.variables is None
        if self._has_other_inputs() or are_inputs_unknown or self.changed_sources:
            data_changes = changes.other_data(self._variables, attempt.settings.job_began_s, ())
            differences += [diff for diff in data_changes if changes.sort(diff) != "name"]
            differences += changes.settled(self._variables, "setting")
        elif not self._draws_seed():
            differences += filter(_is_hyperparameter, changes.settled(self._variables, "setting"))
        return differences

    def _has_other_inputs(self) -> bool:
        return bool(self._changed_variables or self._changed_files)

    def _draws_seed(self) -> bool:
        if self._first is None or self._first.seed == self._now.seed or self._has_other_inputs():
            return False
        return min(self._first.seed or 0, self._now.seed or 0) > MAX_TYPED_SEED

    def _has_loaded_own_checkpoint(self) -> bool:
        """Return whether the setup may have loaded what the earlier job's loop has written."""
        engine = self._attempt.engine
        if self._now.rank and not self._has_other_inputs():
            return True  # rank 0 may have loaded it, and sent it here
        if not self._inputs.is_watched:
            return self._attempt.own.before_load is not None

        loop_outputs = {path for path in self._inputs.paths if places.is_of_loop(engine, path)}
        if self._first is not None and not any(optimizer.state for optimizer in engine.objects.optimizers):
            loop_outputs -= self._first.files.keys()  # an input of the first start, which someone has replaced
        return bool(loop_outputs) or self._inputs.has_unnamed_load

    def _is_used(self, name: str) -> bool:
        """Return whether a changed variable has led to another value or file. A timestamp must name an input."""
        value = self._values.get(name, "")
        earlier_files = {} if self._first is None else self._first.files
        new_files = [path for path in self._now.files if path not in earlier_files and value in path]

        if _TIMESTAMP.search(value) and not value.isdecimal():
            return any(map(self._is_input, new_files))
        if not self._is_built:
            return True
        if not value or self._first is None:
            return False
        if any(_is_value(diff.now, value) and not _is_value(diff.then, value) for diff in self._variables):
            return True
        return len(value) >= places.MIN_NAME and bool(new_files)

    def _is_input(self, path: str) -> bool:
        """Return whether a file is older than this job, and is not the output of an earlier one's loop."""
        try:
            is_older = Path(path).stat().st_mtime < self._attempt.settings.job_began_s
        except OSError:
            return False
        return is_older and not places.is_of_loop(self._attempt.engine, path)


def _described(name: str) -> str:
    if name.startswith(ARGUMENT):
        return f"the program's {name}"
    return f"the environment variable {name}"


def _is_hyperparameter(found: VariableDifference) -> bool:
    """Return whether a setting is part of a configuration, or has the name and the value of an environment variable."""
    if type(found.now) not in (int, float, str) or type(found.then) is not type(found.now):
        return False
    *holders, name = re.findall(r"\w+", found.path.lower())
    if any(_CONFIGURATION.search(holder) for holder in holders):
        return True
    return any(key.lower().endswith(name) and _is_value(found.now, text) for key, text in os.environ.items())


def _is_value(held: object, text: str) -> bool:
    """Return whether a variable of the program holds this text of the environment, or a number parsed from it."""
    if type(held) is str:
        return held == text or (len(text) >= places.MIN_NAME and text in held)
    try:
        return isinstance(held, (int, float)) and held == float(text)
    except ValueError:
        return False


def _weights_differ(first: Sequence[Sequence[float]], now: Sequence[Sequence[float]]) -> bool:
    """Return whether most sampled parameters differ. A single one may be uninitialized memory."""
    mismatches = []
    for before, after in zip(first, now, strict=False):
        if len({*before, *after}) > 1:  # a constant, such as a bias of zeros, shows nothing
            pairs = zip(before, after, strict=False)
            mismatches.append(not all(math.isclose(a, b, rel_tol=WEIGHT_TOLERANCE, abs_tol=1e-6) for a, b in pairs))
    return 2 * mismatches.count(True) > len(mismatches)
