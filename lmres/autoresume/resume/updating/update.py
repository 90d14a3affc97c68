"""Make the new settings of ``lmres update`` take effect after the restore, and report those that do not.

The restore keeps the new value of each variable that the training loop never changed (``variables.write``). Two kinds
of settings need more:

- Optimizers and schedulers get their old hyperparameters back with their state, so the new ones are applied again.
- A user checkpoint or the training loop may have replaced an edited value. That is reported as *overridden*.

The report is sent after the first steps of the trial, because the loop may put old values back (``trial_evidence``).
"""

import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from types import FrameType
from typing import NamedTuple

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.code.session import edited_files
from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.difference import VariableDifference
from lmres.adapters.variables.nodes import same_value
from lmres.adapters.variables.scopes import scopes
from lmres.adapters.verification.update_report import MAX_REPORTED_SETTINGS, limit_lines, refuse_state_loss
from lmres.adapters.verification.verifier import join_findings
from lmres.autoresume.program import hyperparameters
from lmres.autoresume.program.hyperparameters import HyperparameterUpdater
from lmres.autoresume.program.inputs import hash_files
from lmres.autoresume.resume.attempt import ResumeAttempt
from lmres.autoresume.resume.comparing.edit import Edit
from lmres.autoresume.resume.comparing.setup_changes import SetupChanges
from lmres.autoresume.resume.updating.trial_evidence import OBSERVED_STEPS, RateEvidence
from lmres.autoresume.snapshots.identity import describe_setup
from lmres.errors import UpdateDiffers
from lmres.link.messages import UpdatedSettings

_HYPERPARAMETER_PATH = re.compile(r"\.(defaults|param_groups|base_lrs)(\[|$)")
"""Matches the locations of optimizer and scheduler settings, which are reported under names of their own."""
_ROW = re.compile(r"\[\d+\]$")
"""Matches an item of a list, such as a row of a log, which keeps old values on purpose."""
_CURRENT_RATE = "the learning rate at this step"


class _Claims(NamedTuple):
    """What an update has changed at the restore, which the steps of its trial must confirm.

    Attributes:
        report: What is known without these steps.
    """

    hyperparameters: Sequence[VariableDifference]
    variables: Sequence[VariableDifference]
    report: UpdatedSettings
    rates: RateEvidence


def read_edit(changes: SetupChanges) -> Edit:
    """Compare this code version's files and numeric arguments with those of the previous version."""
    edit = Edit((old.decode(errors="replace"), new.decode(errors="replace")) for _, old, new in edited_files())
    edit.add_settings(changes.changed_arguments)
    return edit


class ProgramUpdate:
    """Applies and reports the settings of an update. Create it at the end of the setup.

    Args:
        attempt: The first resume of the new code version.
        changes: Classifies the differences from the previous version's setup.
        setup_differences: How the variables after this setup differ from the snapshot.
        schedules: Holds the optimizers and schedulers as this setup has left them.
        user_checkpoint_step: The step of the user checkpoint that the program has loaded, or 0.
    """

    def __init__(
        self,
        attempt: ResumeAttempt,
        changes: SetupChanges,
        setup_differences: Sequence[VariableDifference],
        schedules: HyperparameterUpdater,
        user_checkpoint_step: int,
    ) -> None:
        assert changes.edit is not None
        self._attempt = attempt
        self._changes = changes
        self._edit = changes.edit
        self._setup_differences = setup_differences
        self._schedules = schedules
        self._has_loaded_progress = changes.before_load is not None and (
            user_checkpoint_step > 0 or schedules.has_progress()
        )
        """Whether the setup has loaded a checkpoint of this training, as opposed to data or pretrained weights."""
        settings = changes.select(setup_differences, "setting")
        variables = [diff for diff in settings if not _is_hyperparameter(diff)]
        self._edit.add_settings(variables[:MAX_REPORTED_SETTINGS])
        self._renew_identity()

    def _renew_identity(self) -> None:
        """Record the edited files as the training's inputs, so that a requeued job is not taken for another one."""
        attempt = self._attempt
        original = attempt.engine.notes.identity
        if original is None:
            return
        with_weights = not (self._has_loaded_progress or attempt.deferred_reads)
        current = describe_setup(attempt.engine.objects, attempt.contents.inputs, with_weights=with_weights)
        if not with_weights:
            current = replace(original, files=hash_files(original.files), sources=current.sources)
        attempt.engine.notes.identity = current

    def apply(self, frame: FrameType) -> None:
        """Apply the new hyperparameters to the restored state, and report all changed settings to the agent.

        Raises:
            UpdateDiffers: If the restore has discarded state without permission, or if a hyperparameter has changed
                although the results must stay the same.
        """
        attempt = self._attempt
        findings = attempt.verifier.findings
        not_restored = list(dict.fromkeys([*findings.differences, *findings.equivalences]))
        refuse_state_loss(not_restored, attempt.settings)
        old_rates = self._schedules.learning_rates()
        applied, kept = self._apply_hyperparameters()
        if applied and attempt.settings.must_repeat_results:  # on a GPU, three steps may not reveal this
            raise UpdateDiffers(f"the update changes the optimization: {join_findings(applied)}")

        graph = attempt.contents.walk(scopes(frame)).graph
        changed_variables = list(self._changed_variables(graph))
        overridden = [
            f"{diff.path} stays {diff.saved!r} instead of {diff.live!r}, as the program loads its own checkpoint"
            for diff in kept
        ]
        overridden += self._replaced_by_loop()
        if self._has_loaded_progress:
            overridden += self._replaced_by_checkpoint(graph, changed_variables)
        attempt.verifier.record_updated_settings([*map(_describe, [*applied, *changed_variables]), *overridden])

        rates = RateEvidence(old_rates, self._schedules.learning_rates())
        report = UpdatedSettings((), limit_lines(overridden), limit_lines(not_restored))
        self._follow_trial(_Claims(applied, changed_variables, report, rates))

    def _follow_trial(self, claims: _Claims) -> None:
        """Record the learning rates of the next step, and report the settings once enough steps have run."""
        attempt = self._attempt
        last_step = min(attempt.settings.trial_until_step, attempt.captured.step + OBSERVED_STEPS)

        def after_step() -> None:
            claims.rates.record(self._schedules.learning_rates())
            if attempt.engine.steps < last_step:
                attempt.verifier.call_after_step(after_step)
                return
            report = claims.report
            with attempt.best_effort("the comparison of the new settings"):
                report = attempt.engine.guarded(lambda: self._checked_report(claims))
            attempt.reporter.report_updated_settings(report)

        attempt.reporter.report_updated_settings(claims.report)
        attempt.verifier.call_after_step(after_step)

    def _checked_report(self, claims: _Claims) -> UpdatedSettings:
        """Compare the settings that took effect at the restore with their values after the steps."""
        graph = self._attempt.contents.walk(scopes(sys._getframe())).graph
        still_changed = {diff.path for diff in self._changed_variables(graph)}
        undone = [diff for diff in claims.variables if diff.path not in still_changed]
        for diff in claims.hyperparameters:
            if not _is_rate(diff) and same_value(self._schedules.current_value(diff), diff.saved):
                undone.append(diff)
        overridden = [f"{diff.path} has its old value again, as the training loop assigns it" for diff in undone]

        if reverted := claims.rates.describe_reversal():
            undone += filter(_is_rate, claims.hyperparameters)
            overridden.append(reverted)
        settings = [*claims.hyperparameters, *claims.variables]
        if self._has_loaded_progress or reverted:
            overridden += self._old_values(graph, settings, is_reverted=bool(reverted))
        applied = [_describe(diff) for diff in settings if diff not in undone]
        return UpdatedSettings(limit_lines(applied), limit_lines(overridden))

    def _old_values(
        self, graph: nodes.Graph, settings: Sequence[VariableDifference], *, is_reverted: bool
    ) -> Iterator[str]:
        """Describe the locations that still hold the old value of a setting, under whatever name.

        An equal number may be another setting. So a location counts only if the learning rate has returned, if the
        program's inputs no longer contain the number, or if its object controls an optimizer.
        """
        text = self._attempt.contents.text
        old_values = {diff.saved for diff in settings if diff.path != _CURRENT_RATE and type(diff.saved) is float}
        old_values = {value for value in old_values if not value.is_integer()}
        for path, node in nodes.reachable_nodes(graph, [0]):
            parts = node.parts()
            holders = [key for key, value in parts.items() if type(value) is float and value in old_values]
            if not holders or "param_groups" in node.names or _HYPERPARAMETER_PATH.search(path) or _ROW.search(path):
                continue
            children = (graph[part[0]] for part in parts.values() if nodes.is_node(part))
            controls_optimizer = node.kind is nodes.Kind.OBJECT and any(
                "param_groups" in child.names for child in children
            )
            for key in holders:
                if type(key) is str and (is_reverted or controls_optimizer or not text.contains(parts[key])):
                    yield f"{nodes.path_of(path, node, key)} is still {parts[key]!r} after loading the checkpoint"

    def _apply_hyperparameters(self) -> tuple[list[VariableDifference], list[VariableDifference]]:
        """Return the changed hyperparameters that have taken effect, and those that keep their old values."""
        schedules = self._schedules
        changed = hyperparameters.diff_settings(self._changes.old_setup.built, self._changes.new_setup.built)
        old_rates = schedules.learning_rates()
        regrouped = schedules.regroup(self._attempt.captured.group_counts)
        rebuilt = [diff for diff in changed if hyperparameters.owner_name(diff) in regrouped]
        changed = [diff for diff in changed if diff not in rebuilt]
        if self._has_loaded_progress:  # a value that the edit does not explain may depend on the step of the checkpoint
            applied = schedules.overwrite([diff for diff in changed if self._is_edited(diff)])
        else:
            applied = schedules.update(changed)

        kept = [diff for diff in changed if diff not in applied]
        applied += [
            diff for diff in rebuilt if not isinstance(diff.live, list) or any(each != diff.saved for each in diff.live)
        ]
        applied += schedules.apply_assignments(self._is_new_assignment, changed)
        for old, new in dict.fromkeys(zip(old_rates, schedules.learning_rates(), strict=True)):
            if old != new and not any((diff.saved, diff.live) == (old, new) for diff in applied):
                applied.append(VariableDifference(_CURRENT_RATE, old, new))
        return applied, kept

    def _is_new_assignment(self, key: str, restored: object, assigned: object) -> bool:
        if key == "lr":  # training changes it, so a checkpoint's value could match an edited number by chance
            return self._edit.assigns(key, assigned)
        return self._edit.explains(key, restored, assigned)

    def _is_edited(self, diff: VariableDifference) -> bool:
        return self._edit.explains(hyperparameters.key_of(diff), diff.saved, diff.live)

    def _changed_variables(self, graph: nodes.Graph) -> Iterator[VariableDifference]:
        """Yield the settings that differ from the snapshot both after the setup and after the restore."""
        captured = self._attempt.captured
        remaining = {diff.path for diff in compare.differences(captured.graph, captured.baseline_graph, graph)}
        for diff in self._setup_differences:
            if not diff.is_from_setup or diff.live is MISSING or diff.path not in remaining:
                continue
            if _is_hyperparameter(diff):
                continue
            if self._changes.classify(diff) == "setting" or self._edit.explains(diff.path, diff.saved, diff.live):
                yield diff

    def _replaced_by_loop(self) -> Iterator[str]:
        """Describe the variables with an edited initial value that the training loop has assigned since."""
        for diff in self._setup_differences:
            if diff.is_from_setup or type(diff.live) not in (int, float) or not diff.is_user_code:
                continue
            if self._edit.replaces(diff.path, diff.initial) and self._edit.assigns(diff.path, diff.live):
                yield f"{diff.path} stays {diff.saved!r} instead of {diff.live!r}, as the training loop assigns it"

    def _replaced_by_checkpoint(self, graph: nodes.Graph, settings: Sequence[VariableDifference]) -> Iterator[str]:
        """Describe the locations that have the name of an edited setting, but still hold its old value.

        Args:
            graph: The variables after the restore.
            settings: The changed variables that the restore has kept. Other changes of the setup are no evidence,
                because a counter from the checkpoint can match the edit by chance.
        """
        edit = read_edit(self._changes)
        edit.add_settings(settings[:MAX_REPORTED_SETTINGS])
        for path, node in nodes.reachable_nodes(graph, [0]):
            if _HYPERPARAMETER_PATH.search(path):
                continue
            for key, value in node.parts().items():
                name = path if type(key) is int else key
                if type(value) in (int, float, bool) and edit.replaces(name, value):
                    yield f"{nodes.path_of(path, node, key)} is still {value!r} after loading the checkpoint"


def _is_hyperparameter(diff: VariableDifference) -> bool:
    return not diff.is_user_code and bool(_HYPERPARAMETER_PATH.search(diff.path))


def _is_rate(diff: VariableDifference) -> bool:
    return diff.path == _CURRENT_RATE or hyperparameters.key_of(diff) in ("lr", "base_lrs")


def _describe(diff: VariableDifference) -> str:
    """Describe a changed setting. Strings are left out, because they may be secrets."""
    if str in (type(diff.saved), type(diff.live)):
        return f"{diff.path} has changed"
    return str(diff)
