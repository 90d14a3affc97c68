"""Restore a snapshot into a program that starts its loop at the resume step by itself.

========================================== =============================================================================
when                                       what is restored
========================================== =============================================================================
before the program runs                    the global RNG states of the run's first start, so that the setup is the same
in ``Session.add_state``                   that object; a data source as it was before the next batch (``batch_start``)
before a model is evaluated or saved       the models
at the first fetch of an added loader, or  the global RNG states before the next batch, if the program draws between a
else at a read of the resume step          step and the next forward pass
at the first training forward pass         everything, except for the iterable objects
========================================== =============================================================================

Nothing but the added states is restored before an optimizer exists. After the end of a training the loop may be empty,
so the models are then also restored when an optimizer is created, and at a read of the resume step.
"""

import contextlib
import functools
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from types import FrameType

import torch

from lmres.adapters.attachment import Attachment, WorkerContext
from lmres.adapters.capture import restore, rng, rng_seeds, values
from lmres.adapters.capture.layout import LoadedSnapshot
from lmres.adapters.capture.nested import MISSING
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.declared.batch_start import LoaderFetches, is_iterable, is_weights, write_global_rng
from lmres.adapters.declared.metadata import EARLY_RNG, EARLY_SUFFIX, DeclaredReader
from lmres.adapters.declared.next_batch import NEXT_BATCH, is_same_sample, sample_batch
from lmres.adapters.declared.source import START_ADVICE, UNREAD_STEP, describe_setup
from lmres.adapters.declared.step_reads import step_reads
from lmres.adapters.runtime import device_waits
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.adapters.snapshots import restoring
from lmres.adapters.spi.registry import exposed_state, incompatibilities
from lmres.adapters.steps.engine import ResumeListener
from lmres.adapters.steps.listeners import ForwardArguments, StepListener
from lmres.adapters.steps.registry import REGISTRY_NAMES
from lmres.adapters.verification import ranks
from lmres.adapters.verification.first_batch import FirstBatch
from lmres.adapters.verification.update_report import limit_lines, refuse_state_loss
from lmres.adapters.verification.verifier import join_findings
from lmres.errors import ResumeError, StateError, StateMismatch, VaultError
from lmres.gemini.client.mapped import RestoredSnapshot
from lmres.link.messages import UpdatedSettings
from lmres.system.advice import option_names
from lmres.system.log_output import write_log_line
from lmres.system.torch_support import explain_error

GENERATOR_SEEDS_KEY = "first states of the added generators"
"""Key in ``learned`` for a digest of each added generator's state at its registration."""
_ADD_STATE_ADVICE = "register the data loader, and other objects that the loop changes, with session.add_state"
_STRATEGY = "restoring the declared state"
_OBJECT_KINDS = (*REGISTRY_NAMES, "generators", "extra_tensors")


def read_snapshot(context: WorkerContext, restored: RestoredSnapshot) -> DeclaredReader:
    """Open a snapshot that may still be in transfer. Raises ``VaultError`` if it is lost or cannot be read."""
    return DeclaredReader(restored, context.reporter.mark_progress, context.on_failure)


class _OptimizerWatch(StepListener):
    """Calls a function whenever the program has created an optimizer."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback

    def on_new_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self._callback()


class DeclaredResumer(ResumeListener):
    """Restores a snapshot of any mode at the points in the table above. Create it before the program runs.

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
        self._has_restored_models = False
        self._has_early_rng = False
        self._kept_states: set[str] = set()
        """The added states that the restore at the forward pass leaves as they are."""
        self._fetches = LoaderFetches(attachment.contents.added_states)

        try:
            self._restore_metadata()
        except (KeyError, TypeError, ValueError) as error:
            raise StateError(f"the state of step {self._step} cannot be read: {error!r}") from error
        step_reads.install()
        step_reads.on_read = self._on_step_read
        attachment.user_checkpoints.register_save_hook(lambda _: self._restore_models_early())
        self._engine.listeners.add(_OptimizerWatch(self._on_new_optimizer))

    @property
    def _is_waiting(self) -> bool:
        """Whether the restore is still to come, and the training thread is in the program's code."""
        return self._engine.resumer is self and self._engine.outside()

    @property
    def _has_optimizers(self) -> bool:
        return bool(self._engine.objects.optimizers) or not self._captured.loaded.meta["optimizers"]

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
        except Exception as error:
            reraise_if_from_signal(error)
            failure = ResumeError(f"the state of step {self._step} could not be restored: {explain_error(error)}")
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

    # -- during the setup ----------------------------------------------------------------------------------------------

    def on_state_added(self, name: str) -> None:
        added = self._attachment.contents.added_states[name]
        stored = dict(self._captured.loaded.meta["states"])
        if name not in stored:
            return  # the restore reports it
        if self._shares_snapshot and isinstance(added, rng.GeneratorState):
            first_digest = self._engine.learned.get(GENERATOR_SEEDS_KEY, {}).get(name)
            if first_digest != generator_digest(added):  # each rank has a seed of its own
                self._kept_states.add(name)
                return
        if is_iterable(added) or not self._captured.is_at_forward:
            self._kept_states.add(name)
        if is_iterable(added):
            self._fetches.install()
            self._fetches.listener = self._on_fetch

        with self._fail_on_error(), rng.preserve_rng():
            value = stored.get(name + EARLY_SUFFIX, stored[name])
            items: dict[str, torch.Tensor] = {}
            values.decode(value, lambda item, _: items.setdefault(item, torch.empty(0, device="cpu")))
            loaded = self._with_generators(list(items), is_small=not is_weights(added), states=[(name, value)])
            problems = self._findings.differences if name in self._kept_states else []  # otherwise it is tried again
            restore.apply(TrainingState(states={name: added}), loaded, problems, self._resharding)

    def _with_generators(self, items: list[str], *, is_small: bool, states: list[object]) -> LoadedSnapshot:
        """Return the part of the snapshot that has only the global generators, and these added states with their items.

        A small part can be read while the rest of the snapshot is still being fetched.
        """
        captured = self._captured
        if not is_small or self._resharding is not None:
            captured.await_tensors()
        meta = captured.loaded.meta
        items = [*items, meta["rng"]["cpu"], *(item for _, item in meta["rng"]["cuda"])]
        selected = {**meta, **{kind: [] for kind in _OBJECT_KINDS}, "extra_states": [], "states": states}
        return LoadedSnapshot(meta=selected, tensors=dict(zip(items, captured.small_tensors(items), strict=True)))

    @contextlib.contextmanager
    def _on_fetch(self, name: str) -> Iterator[None]:
        self._fetches.listener = None
        if self._is_waiting and self._captured.metadata.rng_point != "step":
            self._restore_early_rng()
        yield

    def _on_step_read(self) -> None:
        if not self._is_waiting or not self._has_optimizers:
            return
        if self._captured.is_final:
            self._restore_models_early(again=True)
        if self._captured.metadata.rng_point != "fetch" and not self._has_early_rng:
            self._restore_early_rng()

    def _restore_early_rng(self) -> None:
        """Set the global generators to the states from which the next batch was drawn, or would have been."""
        if self._shares_snapshot:
            return
        with self._fail_on_error():
            if self._captured.metadata.rng_point:
                write_global_rng(self._captured.read_blob(EARLY_RNG))
            elif not self._captured.is_at_forward:
                restore.apply(TrainingState(), self._with_generators([], is_small=True, states=[]), [])
            else:
                return
        self._has_early_rng = True

    def _on_new_optimizer(self) -> None:
        if self._is_waiting and self._captured.is_final:
            self._restore_models_early(again=True)

    def before_module(self, module: torch.nn.Module) -> None:
        is_evaluation = not (torch.is_grad_enabled() and module.training)
        if is_evaluation and not self._has_restored_models and next(module.parameters(), None) is not None:
            self._restore_models_early()

    def _restore_models_early(self, *, again: bool = False) -> None:
        """Restore only the models. A mismatch is ignored, because the program may not have built them all yet."""
        if not self._is_waiting or not self._has_optimizers or (self._has_restored_models and not again):
            return
        with self._fail_on_error(), rng.preserve_rng():
            self._captured.await_tensors()
            found = restoring.find_targets(self._captured, self._engine.objects, search_heap=True, may_unwrap=True)
            meta = self._captured.loaded.meta
            models = [model for model in found["roots"] if model is not MISSING]
            selected = {**meta, **{kind: [] for kind in (*_OBJECT_KINDS, "states")}, "grads": {}}
            selected["roots"] = meta["roots"]
            if len(models) == len(meta["roots"]):
                with exposed_state(models), contextlib.suppress(restore.Misfit):
                    loaded = replace(self._captured.loaded, meta=selected)
                    restore.apply(TrainingState(roots=tuple(models)), loaded, [], self._resharding)
                    self._has_restored_models = True

    # -- the first training forward pass -------------------------------------------------------------------------------

    def on_forward(self, frame: FrameType, arguments: ForwardArguments, *, is_in_loop: bool) -> None:
        if self._has_optimizers:
            with self._fail_on_error():
                self._check_start(arguments)
                self._check_batch(arguments)
                self._restore()

    def _check_start(self, arguments: ForwardArguments) -> None:
        """Raise ``StateMismatch`` if the program has evidently started at step 0, and record any doubt about that."""
        first_batch = FirstBatch(self._engine)
        first_batch.on_forward(arguments)
        has_sources = bool(self._attachment.contents.added_states)
        repeats_first_batch = bool(first_batch.is_unchanged())
        knows_step = step_reads.has_read or ranks.env_rank() != 0 or _is_in_arguments(self._step)
        if not knows_step and repeats_first_batch and not has_sources:
            raise StateMismatch(
                f"{UNREAD_STEP}, and begins with its first batch again. It would train its first {self._step} steps a"
                f" second time on the restored weights. {START_ADVICE}"
            )
        if not knows_step:
            self._findings.unverified.append(f"{UNREAD_STEP}, so it may train {self._step} steps too many")
        elif repeats_first_batch:
            self._findings.unverified.append(f"the program begins with its first batch again: {_ADD_STATE_ADVICE}")

    def _check_batch(self, arguments: ForwardArguments) -> None:
        """Record a difference if another batch has followed the snapshot in the process that took it."""
        item = self._captured.item_names.get(NEXT_BATCH)
        current = sample_batch(arguments)
        if item is None or current is None or self._resharding is not None:
            return
        (stored,) = self._captured.small_tensors([item])
        if not is_same_sample(stored, current):
            self._findings.differences.append(
                f"the batch of step {self._step + 1} differs from the one before the restart: {_ADD_STATE_ADVICE}"
            )

    def _restore(self) -> None:
        attachment = self._attachment
        engine = self._engine
        captured = self._captured
        self._captured.await_tensors()
        self._reporter.report_seeking()
        start_s = time.perf_counter()
        engine.objects.drop_drafts()
        attachment.contents.setup_metadata = describe_setup(engine)
        overridden = self._compare_setups()
        earlier_findings = len(self._findings.differences)

        rng_restorers = []
        if self._shares_snapshot:
            local_seeds = attachment.contents.setup_metadata.generators
            rng_restorers = rng_seeds.rank_local_restorers(local_seeds, captured.metadata.set_up.generators)
        keeps_rng = self._has_early_rng and not captured.is_at_forward  # the batch was drawn after the snapshot
        device_waits.wait_for_all_streams()
        with rng.preserve_rng() if keeps_rng else contextlib.nullcontext():
            targets = self._load_state()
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
        self._findings.unverified += incompatibilities(engine.objects.roots, "exactness")
        if engine.refusal_reason:
            self._findings.differences.append(engine.refusal_reason)

        restored = captured.restored
        self._reporter.report_restored(
            self._step, restored.source, restored.bytes, (time.perf_counter() - start_s) * 1000
        )
        self._findings.deviation_advice = _ADD_STATE_ADVICE
        attachment.verifier.on_restored(self._step, attachment.contents.fingerprint(with_buffers=True), _STRATEGY)
        if self._resharding is None:
            attachment.checkpointer.reserve_for(restored)

        stepped = restoring.stepped_optimizer_numbers(captured.metadata.stepped, targets, engine.objects)
        self.stop()
        engine.start_training(self._step, stepped)
        del self._captured, self._resharding  # release the snapshot's memory

    def _load_state(self) -> restoring.RestoreTargets:
        captured = self._captured
        contents = self._attachment.contents
        meta = dict(captured.loaded.meta)
        meta["states"] = [
            (name, value)
            for name, value in meta["states"]
            if name not in self._kept_states and not name.endswith(EARLY_SUFFIX)
        ]
        if not captured.is_at_forward:  # the loop may have dropped the gradients before its forward pass
            meta["grads"] = {}
        captured.loaded = replace(captured.loaded, meta=meta)

        objects = self._engine.objects
        targets = restoring.find_targets(captured, objects, search_heap=True, may_unwrap=self._resharding is not None)
        states = {name: added for name, added in contents.added_states.items() if name not in self._kept_states}
        restoring.load_state(
            captured,
            targets,
            objects,
            self._findings.differences,
            states=states,
            tensors={},
            expose_state=contents.expose_framework_state,
            resharding=self._resharding,
        )
        return targets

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
        if not self._captured.metadata.is_declared:
            findings.unverified.append("the snapshot is of an unchanged program, whose variables are not restored")
        if earlier.machine != current.machine:
            findings.environment_changes.append("machine")
        return [f"{line}, but the restored state overrides that" for line in changed]

    # -- other events --------------------------------------------------------------------------------------------------

    def on_step_in_loop(self) -> None:
        with self._fail_on_error():
            raise ResumeError(f"the program ran an optimizer step before it could resume at step {self._step}")

    def on_program_end(self) -> None:
        if not self._engine.objects.optimizers.count:  # the program has only printed its usage
            return
        if not (self._captured.is_final and self._has_restored_models):
            self._attachment.context.on_failure(
                StateMismatch(f"the program ended before it could resume at step {self._step}")
            )
        restored = self._captured.restored
        self._reporter.report_restored(self._step, restored.source, restored.bytes, 0.0)
        self._reporter.report_loop_end(self._step, is_stopped=False)

    def stop(self) -> None:
        step_reads.on_read = lambda: None
        self._fetches.listener = None


def generator_digest(added: rng.GeneratorState) -> str:
    return rng_seeds.state_digests(rng_seeds.collect_states({"added": added.generator}))["added"]


def _as_json(value: object) -> object:
    """Return a setting as it is after it has been stored, where a tuple becomes a list."""
    return [_as_json(item) for item in value] if isinstance(value, (list, tuple)) else value


def _is_in_arguments(step: int) -> bool:
    """Return whether a wrapper script may have passed the step on the command line."""
    return any(argument.rpartition("=")[2] == str(step) for argument in sys.argv[1:])
