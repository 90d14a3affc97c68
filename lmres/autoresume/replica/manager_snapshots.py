"""Snapshot the state of a ``lmres.quorum.Manager`` to the node's vault, in case all replicas are lost.

The vault persists these snapshots and hands them to the next worker, as for any other program. The program's
``state_dict`` gives no indication of when its tensors change, so the whole state goes into the rank-local part and is
copied synchronously.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import NamedTuple, NoReturn

import msgspec
import torch
from torch.utils._pytree import tree_leaves

from lmres.adapters.bootstrap.crash import fail_worker
from lmres.adapters.bootstrap.install import open_vault
from lmres.adapters.capture import values
from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.copy import CopyResult
from lmres.adapters.capture.layout import LoadedSnapshot, read
from lmres.adapters.capture.state import CollectedState, TensorItem, TrainingState
from lmres.adapters.capture.tensors import shard_spec_of, without_replica_axes
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.destination import Capture, Urgency
from lmres.adapters.snapshots.driver import SnapshotDriver
from lmres.adapters.snapshots.pause_snapshots import PauseSnapshots
from lmres.adapters.snapshots.schedule import SnapshotSchedule
from lmres.adapters.snapshots.vault import VaultDestination
from lmres.adapters.steps.guard import Guard
from lmres.adapters.verification.step_hashes import StepHashes
from lmres.adapters.verification.verifier import join_findings
from lmres.autoresume.replica.manager_update import ManagerHyperparameters, hash_state
from lmres.errors import CaptureError, LmresError, StateError
from lmres.gemini.client.mapped import Grant, RestoredSnapshot
from lmres.gemini.client.worker import NoVault, WorkerVault
from lmres.gemini.protocol.messages import Seal
from lmres.system.advice import option_names

_TIMELINE_KEY = "quorum_timeline"
_HYPERPARAMETERS_KEY = "hyperparameters"
_UPDATE_DIFFERS = "lmres.errors.UpdateDiffers"
_STATE_KEY = "manager"


class _LoadStats(NamedTuple):
    """What to report to the agent about a loaded snapshot."""

    step: int = 0
    source: str = ""
    size: int = 0
    duration_ms: float = 0.0


class _ManagerVault(VaultDestination):
    """Keeps a ``Manager``'s snapshots, which are neither checked nor compared."""

    max_headroom = 1 + 1 / 64  # the rank-local part is the whole state

    def _seal(self, grant: Grant, message: Seal, capture: Capture, result: CopyResult) -> None:
        layout = f"manager {self.vault.rank}"  # unique, so that no other rank's snapshot can certify this state
        self.vault.seal(grant, msgspec.structs.replace(message, layout=layout))

    def _report_protection_on(self) -> None:
        self._reporter.report_protection_on("manager", ["state_dict"], "")


class ManagerSnapshots:
    """Takes and restores the snapshots of a ``Manager``. A vault failure is reported, and training continues.

    Args:
        session: The connection to the agent.
        get_state: Returns the program's state dict.
        all_reduce_max: Computes the maximum of a value over the ranks of this replica group.

    Attributes:
        timeline_id: The id of the quorum's timeline, which ``load`` reads and each snapshot stores. 0 if it is unknown.
    """

    def __init__(
        self, session: WorkerSession, get_state: Callable[[], object], all_reduce_max: Callable[[int], list[int]]
    ) -> None:
        self._settings, self.counter = session.manager_handoff
        session.set_manager_handoff(None)  # only for the first Manager, because a later one counts different steps
        self.timeline_id = 0
        self._session = session
        self._get_state = get_state
        self._reporter = Reporter(session)
        self._all_reduce_max = all_reduce_max
        self._step = 0
        self._start_step: int | None = None
        """The step at which this replica has joined the quorum, or None before that."""
        self._load_stats = _LoadStats()
        self._hyperparameters = ManagerHyperparameters((), has_loaded=False)
        self._expected_hashes: dict[int, int] = {}
        """With ``lmres update --same``, the previous version's state hashes by step, until they are compared."""

        self._guard = Guard(self._reporter)
        self._vault, self._stored = self._connect()
        schedule = SnapshotSchedule(self._settings, self._vault)
        self._destination = _ManagerVault(schedule, self._guard, self._reporter, lambda: self._start_step or 0)
        self._driver = SnapshotDriver(self._guard, self._destination)
        self._pauses = PauseSnapshots(self._driver, self._destination, self._guard, self._reporter)

    def _connect(self) -> tuple[WorkerVault, RestoredSnapshot | None]:
        try:
            return open_vault(self._settings, int(self._session.environment["RANK"]), self._reporter)
        except StateError as error:
            self._reject_snapshot(error)
        except LmresError as error:
            self._guard.give_up(str(error))
            return NoVault(), None

    def _reject_snapshot(self, error: LmresError) -> NoReturn:
        # A StateError that arrives just after the rollback would ban the snapshot that the old code restores.
        type_name = "StateMismatch" if self._settings.is_update else "StateError"
        fail_worker(self._session, f"lmres.errors.{type_name}", str(error))

    def load(
        self, step: int, load_state: Callable[[object], None], optimizers: Sequence[torch.optim.Optimizer]
    ) -> bool:
        """Pass the vault's snapshot to ``load_state`` if the snapshot is newer than ``step``.

        If the snapshot is corrupted, the process exits, and the next plan falls back to an older snapshot.

        Args:
            step: The step of the user checkpoint that the program has loaded, or 0. An update and its rollback prefer
                the snapshot, because a rejected code version may have written that checkpoint.
            load_state: Loads a state into the program.
            optimizers: The optimizers to which an update applies its new hyperparameters.

        Returns:
            Whether a snapshot was loaded.
        """
        self._step = step
        self._hyperparameters = ManagerHyperparameters(optimizers, has_loaded=step > 0)
        needs_snapshot = self._settings.is_update or self._settings.repeats_rejected_steps
        stored, self._stored = self._stored, None
        if stored is None or (stored.step <= step and not needs_snapshot):
            return False
        start_s = time.perf_counter()
        self._reporter.report_state_loaded(stored.bytes)
        try:
            loaded = read(stored.own, stored.shared)
            state = _decode(loaded, self._get_state())
        except (StateError, CaptureError) as error:
            self._reject_snapshot(error)

        self._step = 0
        timeline = values.decode(dict(loaded.meta["states"]).get(_TIMELINE_KEY), lambda item, _: loaded.tensors[item])
        self.timeline_id = timeline["id"] if timeline else 0
        if self._settings.is_update:
            self._load_for_update(functools.partial(load_state, state), loaded, stored)
        else:
            load_state(state)
        duration_ms = (time.perf_counter() - start_s) * 1000
        self._load_stats = _LoadStats(stored.step, stored.source, stored.bytes, duration_ms)
        return True

    def _load_for_update(self, load: Callable[[], None], loaded: LoadedSnapshot, stored: RestoredSnapshot) -> None:
        """Load the previous version's state with the new hyperparameters, and prepare the comparison for ``--same``."""
        previous = values.decode(
            dict(loaded.meta["states"]).get(_HYPERPARAMETERS_KEY), lambda item, _: loaded.tensors[item]
        )
        settings = self._hyperparameters.load_and_apply(load, previous or {})
        self._reporter.report_updated_settings(settings)
        if not self._settings.must_repeat_results:
            return
        if settings.applied:
            fail_worker(
                self._session,
                _UPDATE_DIFFERS,
                f"the update changes the optimization: {join_findings(settings.applied)}",
            )

        hashes = StepHashes(self._vault.step_hashes).read(stored.origin, "weights")
        self._expected_hashes = {step: value for step, value in hashes.items() if step > stored.step}
        if not self._expected_hashes:
            fail_worker(
                self._session, _UPDATE_DIFFERS, "no step can be compared with the old code's; update without --same"
            )

    def check_trial(self) -> None:
        """Fail the worker if the trial of a new code version has put NaN into the parameters."""
        if self._hyperparameters.has_nan_parameters():
            fail_worker(self._session, "lmres.errors.ProgramError", "the parameters contain NaN after the update")

    def _compare_or_record(self, step: int, state: object) -> None:
        """For ``lmres update --same``, record the old version's state after a step, or compare the new version's."""
        expected = self._expected_hashes.pop(step, None)
        if expected is None:
            hashes = StepHashes(self._vault.step_hashes)
            hashes.continue_as(self._settings.generation)
            hashes.add("weights", step, hash_state(state))
        elif expected != hash_state(state):
            message = (
                f"the new code does not repeat the old code's results: the state differs after step {step}. This also"
                " happens if state_dict lacks the data position or the random generators; then update without --same"
            )
            fail_worker(self._session, _UPDATE_DIFFERS, message)

    def begin(self, step: int, *, was_healed: bool) -> None:
        """Start taking snapshots, and report to the agent where training begins.

        Args:
            step: The step at which this replica joins the quorum.
            was_healed: Whether the replica received its state from a running replica.
        """
        self.counter.use_external_count(step)
        has_initial_state = step == self._step and not was_healed  # neither restored nor healed
        self._step = step
        self._start_step = step

        if has_initial_state:
            self._reporter.report_program_start(step, loaded=step > 0)
        elif step == self._load_stats.step:
            self._reporter.report_restored(*self._load_stats)

    def on_boundary(self, step: int) -> None:
        """Capture the state if that is due, and pause if the agent asks. All ranks of the replica must call this."""
        if step <= self._step:
            return
        self._step = step
        get_state = functools.cache(self._get_state)
        is_protected = self._start_step is not None and self._guard.is_protected
        urgency = self._plan_snapshot(step) if is_protected else Urgency.NONE
        is_compared = self._destination.pause.is_past_saved_step() or step in self._expected_hashes
        needs_state = is_compared or urgency is not Urgency.NONE
        if any(self._all_reduce_max(needs_state)):  # the program's ``state_dict`` may run collectives
            get_state()
        if not is_protected:
            return

        if is_compared:
            self._compare_or_record(step, get_state())
        elif urgency is not Urgency.NONE:
            self._driver.take(step, lambda _: self._collect(step, get_state), urgency)
            self._driver.finish(block=True)
        self._pauses.pause_if_requested(step, lambda _: self._collect(step, get_state))

    def _plan_snapshot(self, step: int) -> Urgency:
        """Account for a completed step, and return the urgency of its snapshot."""
        schedule = self._destination.schedule
        self._guard.run(lambda: schedule.on_step(step))
        if schedule.is_report_due():
            self._guard.run(schedule.report_interval)
        self._driver.on_boundary(step)
        if self._destination.saved_step < 0:  # the first snapshot does not wait for the interval
            self._driver.is_requested = True
        urgency = self._driver.urgency(step)
        return Urgency.NONE if self._destination.skip_if_withheld(step) else urgency

    def _collect(self, step: int, get_state: Callable[[], object]) -> CollectedState:
        stateful = SimpleNamespace(state_dict=get_state, load_state_dict=self.load)
        hyperparameters = SimpleNamespace(state_dict=self._hyperparameters.state_dict, load_state_dict=self.load)
        timeline = SimpleNamespace(state_dict=lambda: {"id": self.timeline_id}, load_state_dict=self.load)
        states = {_STATE_KEY: stateful, _HYPERPARAMETERS_KEY: hyperparameters, _TIMELINE_KEY: timeline}
        shared = TensorItem(name="step", tensor=torch.tensor([step], device="cpu"))  # the vault needs a shared part
        return replace(collect(TrainingState(states=states)), shared=(shared,))


def leave_state_to_manager(session: WorkerSession) -> None:
    """End the engine's protection of a program that uses a ``Manager``, since it would restore an outdated step."""
    if session.attachment is not None:
        session.attachment.engine.give_up("the program uses lmres.quorum, so it recovers from the other replicas")


def _decode(loaded: LoadedSnapshot, live_state: object) -> object:
    """Rebuild the ``Manager``'s state dict from a snapshot.

    Each shard takes its device mesh and placements from a matching tensor in ``live_state``.

    Raises:
        StateError: If the snapshot was not taken by a ``Manager``, or a shard has no match.
    """
    shards = [leaf for leaf in tree_leaves(live_state) if shard_spec_of(leaf) is not None]
    shards_by_spec = {repr(without_replica_axes(shard_spec_of(leaf))): leaf for leaf in shards}

    def load_tensor(item: str, into: object) -> torch.Tensor:
        tensor = loaded.tensors[item].clone()
        spec = loaded.meta["changing_items"].get(item, {}).get("shard")
        if spec is None:
            return tensor
        template = shards_by_spec.get(repr(without_replica_axes(spec)))
        if template is None:
            raise StateError(f"the saved state has the shard {item!r} ({spec}), but this program has no matching shard")
        return type(template).from_local(
            tensor, template.device_mesh, template.placements, shape=template.shape, stride=template.stride()
        )

    states = dict(loaded.meta["states"])
    if _STATE_KEY not in states:
        advice = f"use another {option_names().run_id}"
        raise StateError(f"the saved state is not from a program with lmres.quorum.Manager: {advice}")
    return values.decode(states[_STATE_KEY], load_tensor)
