"""The joining replica's side of healing: request the donor's state repeatedly until this replica has caught up.

The first responses contain only the program's variables. The joining replica uses them to advance its data loaders,
which can be slow, while the quorum keeps training. Once a catch-up is fast, the replica requests the complete state,
and the quorum waits until that state is restored. ``sender.py`` is the donor's side.
"""

import logging
import math
import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NoReturn

import torch

from lmres.autoresume.replica import buckets
from lmres.autoresume.replica.boundary import DonorState
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.errors import ResumeError
from lmres.quorum.collectives.connector import RESTART_EXIT_CODE
from lmres.quorum.collectives.gradients import ddp_modules
from lmres.quorum.collectives.program_group import SetupResultCache
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.states import JoiningQuorum
from lmres.quorum.collectives.transport import allocate_prefaulted
from lmres.quorum.collectives.units import UnitTracker
from lmres.quorum.epoch import NO_TIMELINE, HeldState, StateLost
from lmres.quorum.healing.records import TrainingRecords

log = logging.getLogger("lmres")

HEADROOM_BYTES = 1 << 20
CAUGHT_UP_S = 0.2
"""The complete state is requested once a catch-up takes less time than this."""
PLATEAU_RATIO = 0.8
"""The complete state is also requested once a catch-up takes more than this fraction of the previous one's time."""
MAX_CATCH_UPS = 16
"""Maximum number of catch-ups before the complete state is requested."""


class HealReceiver:
    """Joins the quorum for a starting worker, and fetches the training state from a donor.

    It implements the ``Donors`` protocol, which documents most of the methods. The snapshot in this process's vault is
    used instead if no replica has a live training state and no other snapshot is newer.

    Args:
        engine: Provides the stored snapshot, and restores a state into the program.
        replicas: This process's quorum session.
        records: The store records that say whether and in which loop the quorum is training.
        setup_results: The cache of setup collectives, which is disabled when the setup ends.
    """

    propagated_errors: tuple[type[BaseException], ...] = (SystemExit, StateLost)

    def __init__(
        self, engine: ReplicaEngine, replicas: QuorumSession, records: TrainingRecords, setup_results: SetupResultCache
    ) -> None:
        self._engine = engine
        self._replicas = replicas
        self._records = records
        self._setup_results = setup_results
        self._snapshot = engine.stored_snapshot
        self._snapshot_timeline_id = engine.read_stored_timeline_id() or NO_TIMELINE
        self._last_state: DonorState | None = None
        self._recv_buffer: torch.Tensor | None = None
        self._num_catch_ups = 0
        self._last_duration_s = math.inf
        self._is_caught_up = False

    def join_initial_quorum(self) -> None:
        """Form a quorum of all slots before any replica starts its program.

        If the vaults hold snapshots, all replicas resume from the newest one. After a change of the code version, the
        quorum does not wait for empty slots.
        """
        config = self._replicas.config
        size = max(len(self._records.starting_groups()) or config.num_slots, config.min_replicas)
        received = self._join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=size))
        self._records.set_started(True)
        if self._replicas.was_healed:
            log.warning("the other replicas are already training; restarting this worker to rejoin the quorum")
            os._exit(RESTART_EXIT_CODE)
        self._replicas.disallow_donation()  # the program has no state yet
        self._engine.resume_together(self, received)
        self._engine.set_timeline_id(self._replicas.timeline_id)

    def join_running_quorum(self) -> None:
        """Arrange for the program to run its setup alone, and then to join a quorum that has already started."""
        try:
            self._engine.catch_up(self)
        except StateLost as error:
            log.warning("%s", error)
            os._exit(RESTART_EXIT_CODE)

    def call_path(self) -> object:
        return self._records.read_call_path()

    def restart_worker(self, call_path: object) -> NoReturn:
        log.warning("the other replicas moved on to another loop or epoch; restarting this worker to join them there")
        self._records.write_call_path(call_path)
        os._exit(RESTART_EXIT_CODE)

    def fetch_first_state(self) -> DonorState | None:
        self._require_started()
        received = self._join(JoiningQuorum(is_in_loop=True, variables_only=True))
        if received is None or not received.is_live:  # the others may have restarted during the join
            self._require_started()
        return received

    def _require_started(self) -> None:
        """Raise StateLost if the other replicas are forming an initial quorum, with snapshots that may be newer."""
        if not self._records.has_started():
            raise StateLost("the training state was lost while this replica was starting; all replicas must restart")

    def end_setup(self) -> None:
        self._setup_results.disable()

    def fetch_complete_state(self, *, is_needed: bool) -> DonorState | None:
        (is_needed_by_any,) = self._replicas.ranks.allreduce_max(is_needed, allow_reconfigure=False)
        self._is_caught_up = bool(is_needed_by_any)
        return self.fetch_next_state(None) if self._is_caught_up else None

    def fetch_next_state(self, restore_s: float | None) -> DonorState:
        last_state = self._last_state
        assert last_state is not None
        if restore_s is not None and not self._is_caught_up:
            self._num_catch_ups += 1
            has_plateaued = restore_s > self._last_duration_s * PLATEAU_RATIO
            is_caught_up = restore_s < CAUGHT_UP_S or has_plateaued or self._num_catch_ups >= MAX_CATCH_UPS
            (is_any_behind,) = self._replicas.ranks.allreduce_max(not is_caught_up, allow_reconfigure=False)
            self._is_caught_up = not is_any_behind
            self._last_duration_s = restore_s

        if self._is_caught_up and self._recv_buffer is None:
            headroom = last_state.state_bytes // 8 + HEADROOM_BYTES
            self._recv_buffer = allocate_prefaulted(last_state.state_bytes + headroom)

        request = JoiningQuorum(is_in_loop=True, variables_only=not self._is_caught_up, recv_buffer=self._recv_buffer)
        received = self._request_state(lambda: self._replicas.catch_up(request, last_state.step))
        assert received is not None
        return received

    def ddp_modules(self) -> buckets.DdpModules:
        return ddp_modules()

    def adopt_groups(self) -> None:
        """Adopt the donor's process group ids and DDP bucket orders. Raises ResumeError.

        Groups are numbered in creation order. A joining replica skips the earlier iterations of outer loops, such as
        the folds of a cross-validation, and never creates their groups. Its groups therefore correspond to the newest
        groups that the donor created at the same call sites.
        """
        if self._last_state is None or self._last_state.orders is None:
            return
        donor_groups = self._last_state.groups
        if len(self._replicas.trackers) < len(donor_groups):
            # Match by call site only if iterations were skipped, because editing the script changes the call sites.
            self._renumber_groups(donor_groups)
        buckets.apply_bucket_orders(ddp_modules(), self._last_state.orders)

    def _renumber_groups(self, donor_groups: Sequence[tuple[str, bool]]) -> None:
        """Match the local process groups to the donor's by call site, newest first. Raises ResumeError."""
        replicas = self._replicas
        unmatched: dict[str, list[UnitTracker]] = {}
        for tracker in replicas.trackers:
            unmatched.setdefault(tracker.call_site, []).append(tracker)

        for call_site, is_required in donor_groups:
            if is_required and call_site not in unmatched:
                raise ResumeError(
                    f"the other replicas have a process group or DDP module that this one has not created: {call_site}"
                )

        trackers = []
        for call_site, _ in reversed(donor_groups):
            if unmatched.get(call_site):
                trackers.append(unmatched[call_site].pop())
            else:
                trackers.append(UnitTracker(replicas, 0, call_site))  # a placeholder that only reserves the number
        if any(unmatched.values()):
            raise ResumeError("this replica created a process group or DDP module that the others do not have")
        trackers.reverse()
        replicas.renumber_groups(trackers)

    def start_participating(self) -> None:
        self._last_state = None
        self._snapshot = None
        self._recv_buffer = None
        self._replicas.disallow_donation()
        self._replicas.start_participating()
        self._engine.set_timeline_id(self._replicas.timeline_id)

    def _join(self, request: JoiningQuorum) -> DonorState | None:
        """Join the quorum, offering the stored snapshot if there is one. Return the donor's state, if any."""
        snapshot = self._snapshot
        if snapshot is None:
            return self._request_state(lambda: self._replicas.join(request))

        def load_snapshot() -> DonorState:
            parts = []
            for buffer in (snapshot.own, snapshot.shared):
                if buffer:
                    parts.append(torch.frombuffer(bytearray(buffer), dtype=torch.uint8))
                else:
                    parts.append(torch.empty(0, device="cpu"))
            return DonorState(snapshot.step, tuple(parts))

        request = replace(
            request, held_state=HeldState.STORED, timeline_id=self._snapshot_timeline_id, load_snapshot=load_snapshot
        )
        return self._request_state(lambda: self._replicas.join(request, snapshot.step))

    def _request_state(self, send_request: Callable[[], object]) -> DonorState | None:
        """Run a heal request and remember the response. On StateLost, mark the training as not started and re-raise."""
        try:
            received = send_request()
        except StateLost:
            self._records.set_started(False)
            raise
        if not isinstance(received, DonorState):
            return None
        self._last_state = received
        return received
