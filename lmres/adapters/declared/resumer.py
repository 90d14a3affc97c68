"""Restore a snapshot of any mode in ``Session.restore``, unless a user checkpoint wins (``own_checkpoints``)."""

import contextlib
import functools
import os
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace

from lmres.adapters.attachment import Attachment
from lmres.adapters.capture import rng, rng_seeds
from lmres.adapters.declared import setup_data, steps
from lmres.adapters.declared.audit import describe_unregistered
from lmres.adapters.declared.loaders import LoaderState
from lmres.adapters.declared.metadata import DeclaredReader
from lmres.adapters.declared.states import named_generators, prepare_resize
from lmres.adapters.runtime import device_waits
from lmres.adapters.schema.findings import Finding
from lmres.adapters.snapshots import restoring
from lmres.adapters.spi.registry import exactness_findings
from lmres.adapters.steps.resume_listener import ResumeListener
from lmres.adapters.verification import ranks
from lmres.adapters.verification.update_report import limit_lines, refuse_state_loss
from lmres.adapters.verification.verifier import join_findings
from lmres.errors import ResumeError, StateError, StateMismatch, VaultError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.link.messages import UpdatedSettings
from lmres.system.advice import option_names
from lmres.system.log_output import write_log_line
from lmres.system.torch_support import explain_error

_ADD_STATE_ADVICE = "register the data loader, and other objects that the loop changes, with session.add_state"


class DeclaredResumer(ResumeListener):
    """Holds a snapshot until the program asks for it. The setup then draws the random numbers of the first start.

    Raises:
        StateError: If the snapshot cannot be read.
        ReshardRefused: If the snapshot has a different world size and cannot be resharded.
    """

    def __init__(self, attachment: Attachment, captured: DeclaredReader) -> None:
        restored = captured.restored
        context = attachment.context
        self._attachment = attachment
        self._engine = attachment.engine
        self._settings = context.settings
        self._reporter = context.reporter
        self._findings = attachment.verifier.findings
        self._step = restored.step
        self._reporter.report_state_loaded(restored.bytes)
        self._captured = captured
        self._resharding = None
        if restored.reshard_source:
            captured.await_tensors()
            self._resharding = restoring.prepare_resharding(
                self._captured, restored.reshard_source, self._settings, self._reporter
            )
        self._shares_snapshot = bool(self._resharding and self._resharding.shares_donor)
        """Whether another rank continues from the same snapshot, and so must not draw the same random numbers."""
        try:
            self._restore_metadata()
        except (KeyError, TypeError, ValueError) as error:
            raise StateError(f"the state of step {self._step} cannot be read: {error!r}") from error

    @contextlib.contextmanager
    def _fail_on_error(self) -> Iterator[None]:
        """Run a block of lmres code, and terminate the process if the block raises."""
        on_failure = self._attachment.context.on_failure
        try:
            with self._engine.ours:
                self._reporter.mark_progress()
                yield
        except (ResumeError, VaultError) as error:
            on_failure(error)
            raise
        except BaseException as error:  # also that of a signal handler: the program could save a half-restored state
            message = f"the state of step {self._step} could not be restored: {explain_error(error)}"
            failure = ResumeError(message, hint="internal")
            on_failure(failure)
            raise failure from error

    def _restore_metadata(self) -> None:
        attachment = self._attachment
        if self._settings.follows_rejected_update:
            attachment.hashes.retry_hints.discard_previous()
        restoring.restore_engine_state(
            self._captured,
            self._engine,
            attachment.contents,
            attachment.verifier,
            is_resharded=self._resharding is not None,
            is_shared=self._shares_snapshot,
        )

    def restore(self, own_step: int, tracked_names: Collection[str], data: Mapping[str, str]) -> int:
        """Start the training from the snapshot or from the user checkpoint, and return its step.

        Args:
            own_step: The step of the user checkpoint that this rank has loaded, or 0.
            tracked_names: The names under which the program has registered optimizers, schedulers or scalers.
            data: Digests of the setup's data.
        """
        with self._fail_on_error():
            self._reporter.report_seeking()
            self._captured.await_on_all_ranks()
            step = steps.agree_on_own_step(own_step, has_snapshot=True)
            if self._is_newer_from_elsewhere(step):
                self._attachment.adopt_checkpoint(step)
                os.environ["LMRES_RESUME_STEP"] = "0"  # for ``Session.resume_step``
                # A failed attempt that ended early may have saved that checkpoint.
                self._attachment.verifier.required_steps.begin(step, self._settings.required_step, had_forward=False)
                self._engine.start_training(step)
            else:
                self._findings.user_checkpoint_step = min(step, self._step)
                self._compare_data(data)
                self._restore(tracked_names)
                self._attachment.prepare_repeated_steps()
        del self._captured, self._resharding  # release the snapshot's memory
        return self._engine.steps

    def _is_newer_from_elsewhere(self, step: int) -> bool:
        if step <= self._step or self._settings.must_use_snapshot:
            return False
        attachment = self._attachment
        is_own = attachment.context.own_checkpoints.has_saved(step, attachment.user_checkpoints.loaded_paths)
        (is_foreign,) = ranks.reduce_any([ranks.is_primary() and not is_own], "newer checkpoint")
        return is_foreign

    def hand_over(self) -> RestoredSnapshot:
        self._captured.await_tensors()
        return self._captured.restored

    def _compare_data(self, data: Mapping[str, str]) -> None:
        metadata = self._captured.metadata
        if self._resharding is None and not self._settings.is_update:
            has_same_machine = metadata.set_up.machine == self._attachment.contents.setup_metadata.machine
            self._findings.data = setup_data.compare(
                metadata.data,
                data,
                is_new_job=self._settings.is_new_job,
                has_same_machine=has_same_machine,
                had_other_batch=self._attachment.hashes.retry_hints.previous.other_data,
            )

    def _restore(self, tracked_names: Collection[str]) -> None:
        attachment = self._attachment
        engine = self._engine
        captured = self._captured
        start_s = time.perf_counter()
        overridden = self._compare_setups()
        self._note_known_gaps()
        earlier_findings = len(self._findings.differences)

        rng_restorers = self._rank_local_restorers()
        device_waits.wait_for_all_streams()
        targets = self._load_state(tracked_names)
        if self._settings.is_update:
            not_restored = self._findings.differences[earlier_findings:]
            refuse_state_loss(not_restored, self._settings)
            report = UpdatedSettings((), limit_lines(overridden), limit_lines(not_restored))
            self._reporter.report_updated_settings(report)
        with rng.preserve_rng():
            restoring.load_framework_state(captured, targets)
            for hook in engine.hooks.restored:
                hook()
        for restore_rng in rng_restorers:
            restore_rng()
        self._findings.unverified += exactness_findings(engine.objects.roots)
        if engine.protection.refusal_reason:
            self._findings.differences.append(engine.protection.refusal_reason)

        restored = captured.restored
        self._reporter.report_restored(
            self._step, restored.source, restored.bytes, (time.perf_counter() - start_s) * 1000
        )
        loaders = (each for each in attachment.contents.added_states.values() if isinstance(each, LoaderState))
        self._reporter.report_restored_passes(each.loaded_position() for each in loaders)
        self._findings.deviation_advice = _ADD_STATE_ADVICE
        attachment.verifier.on_restored(self._step, attachment.contents.fingerprint(with_buffers=True), ("declared",))
        if self._resharding is None:
            attachment.checkpointer.reserve_for(restored)
        stepped = restoring.stepped_optimizer_numbers(captured.metadata.stepped, targets, engine.objects)
        engine.start_training(self._step, stepped)

    def _rank_local_restorers(self) -> list[Callable[[], object]]:
        """Return functions that undo the restore of the generators that a new rank has seeded unlike its donor."""
        if not self._shares_snapshot:
            return []
        contents = self._attachment.contents
        return rng_seeds.rank_local_restorers(
            contents.setup_metadata.generators,
            self._captured.metadata.set_up.generators,
            named_generators(contents.added_states),
        )

    def _load_state(self, tracked_names: Collection[str]) -> restoring.RestoreTargets:
        captured = self._captured
        contents = self._attachment.contents
        objects = self._engine.objects
        stored = dict(captured.loaded.meta["states"])
        for name in tracked_names:
            stored.pop(name, None)
        captured.loaded = replace(captured.loaded, meta={**captured.loaded.meta, "states": list(stored.items())})
        if self._resharding is not None:
            prepare_resize(contents.added_states, stored, self._resharding)

        targets = restoring.find_targets(
            captured.loaded, objects, search_heap=True, may_unwrap=self._resharding is not None
        )
        restoring.load_state(
            captured,
            targets,
            objects,
            self._findings.differences,
            states=contents.added_states,
            tensors={},
            expose_state=contents.expose_framework_state,
            resharding=self._resharding,
        )
        return targets

    def _note_known_gaps(self) -> None:
        """Record what the snapshot is known, or likely, to lack."""
        findings = self._findings
        metadata = self._captured.metadata
        if loss := describe_unregistered(metadata.unregistered, self._attachment.contents.ignored_variables):
            findings.differences.append(loss)
        if not metadata.is_declared:
            findings.unverified.append(Finding("not_declared"))
        findings.unverified += (Finding("stored_at_exit", (name,)) for name in metadata.stored_at_exit)

    def _compare_setups(self) -> list[str]:
        """Record how this process differs from the one that took the snapshot, and return the overridden settings.

        Raises:
            StateMismatch: If a new job without an id has built its optimizers with other settings.
        """
        findings = self._findings
        earlier = self._captured.metadata.set_up
        current = self._attachment.contents.setup_metadata
        changed = [
            f"{name} was {earlier.built[name]}, is {value}"
            for name, value in current.built.items()
            if name in earlier.built and _as_json(value) != _as_json(earlier.built[name])
        ]
        if changed and self._settings.is_new_job and self._settings.check_identity and self._resharding is None:
            raise StateMismatch(
                f"this job differs from the training run that saved step {self._step}: {join_findings(changed)}."
                f" Pass a new {option_names().run_id} to start from the beginning"
            )
        if changed:
            overridden = f"the restored state overrides these new settings: {join_findings(changed)}"
            findings.equivalences.append(overridden)
            if ranks.env_rank() == 0:
                write_log_line(f"lmres: {overridden}. To change one, assign it in the training loop")

        if self._resharding is not None:
            findings.equivalences.append(
                f"{self._resharding.change_text}, so the global batch and the data order may differ"
            )
            if ranks.env_rank() == 0:
                self._attachment.verifier.call_after_step(
                    functools.partial(write_log_line, f"lmres: {self._resharding.summary()}")
                )
        findings.host_change = restoring.describe_host_change(self._captured, current, self._attachment.hashes)
        if earlier.machine != current.machine:
            findings.environment_changes.append("machine")
        return [f"{line}, but the restored state overrides that" for line in changed]

    def on_program_end(self) -> None:
        if self._engine.objects.optimizers.count:  # otherwise the program has only printed its usage
            self._attachment.context.on_failure(steps.missing_calls(has_restored=False))


def _as_json(value: object) -> object:
    """Return a setting as it is after it has been stored, where a tuple becomes a list."""
    return [_as_json(item) for item in value] if isinstance(value, (list, tuple)) else value
