"""The vault's core: the state of the current generation, and how the parts of the vault work together.

Everything here runs in the event loop. Rules:

1. The agent sets the generation and the key it starts from. Workers of other generations are refused.
2. A frozen vault grants no buffers. It reports what is sealed, including captures that were still being sealed.
3. A restored snapshot is sealed in a buffer and safe from the start. Snapshots that are not in its history are dropped.
4. A worker gets its answer when both the restored snapshot and the assignment are known. Either may come first.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from lmres.gemini import vault_events
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.buffer_table import BUFFERS_WITH_ANCHORS, BufferState
from lmres.gemini.protocol.certify import StateDigest
from lmres.gemini.protocol.coordinator import GroupVerdict, VaultReport
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StatePart, is_ancestor, select_for_report
from lmres.gemini.protocol.lag import LagMeter
from lmres.gemini.protocol.limits import replication_timeout_s
from lmres.gemini.protocol.messages import Assignment, RestoreRequest
from lmres.gemini.vault.allocator import Allocator
from lmres.gemini.vault.fetch import FetchedSnapshot
from lmres.gemini.vault.host_ranks import HostRanks
from lmres.gemini.vault.listing import CheckpointScanner
from lmres.gemini.vault.persisting import Persister
from lmres.gemini.vault.progress import SnapshotProgress
from lmres.gemini.vault.ranks import LocalRank
from lmres.gemini.vault.replication.announcer import CopyAnnouncer, ReplicationState
from lmres.gemini.vault.replication.coordinator_link import CoordinatorLink, ReaderHolds, summarize_keys
from lmres.gemini.vault.replication.receiver import CopyReceiver
from lmres.gemini.vault.restoring import RestoreJob
from lmres.gemini.vault.saving import Saver
from lmres.gemini.vault.services import VaultServices

_SEAL_TIMEOUT_S = 2.0
_SCAN_TIMEOUT_S = 2.0
_FAILING_SCAN_TIMEOUT_S = 0.2  # in place of that, if the directory is known to fail


class VaultState(Enum):
    """The package's README has the transitions."""

    UNASSIGNED = auto()
    """The vault has no task in the present generation yet. It may restore snapshots, but no worker is served."""
    ACTIVE = auto()
    FROZEN = auto()
    """The vault grants no buffers and reports nothing to the coordinator. It still takes copies."""


class VaultCore:
    """Carries out the agent's orders. Other vaults fetch parts from ``parts_port``."""

    def __init__(self, services: VaultServices, *, parts_port: int) -> None:
        self._services = services
        self.state = VaultState.UNASSIGNED
        self.generation = 0
        self.assignment: Assignment | None = None
        """The newest one. It is of an earlier generation while the vault is unassigned."""
        self._restored_keys: dict[int, SnapshotKey] = {}  # by generation, the key that it has restored
        self._lineages: dict[int, int] = {}  # and the history of that key
        self._restore_job: RestoreJob | None = None
        self._host_ranks = HostRanks(partial(LocalRank, services=services, on_sealed=self._on_sealed))
        self.ranks = self._host_ranks.local
        """The local ranks of this generation, by number."""

        self.progress = SnapshotProgress(services)
        self.receiver = CopyReceiver(
            services, local_shared_parts=self._local_shared_parts, on_memory_needed=self._on_copies_need_memory
        )
        self.allocator = Allocator(services, self.ranks, self.receiver, self._reclaim)
        self.announcer = CopyAnnouncer(services, self.ranks, parts_port)
        self.coordinator = CoordinatorLink(services, on_verdict=self._on_verdict)
        self.reader_holds = ReaderHolds(services, self.coordinator)
        self.persister = Persister(services)
        self._scanner = CheckpointScanner(services, self.persister.catalog, self.progress)
        self.saver = Saver(
            services, self.persister.catalog, self.announcer, self.snapshots_in_memory, self.snapshot_timeout_s
        )

    @property
    def has_restored(self) -> bool:
        """Whether the workers of this generation have started from a snapshot."""
        return self.generation in self._restored_keys

    def _ancestor_filter(self, key: SnapshotKey) -> Callable[[SnapshotKey], bool]:
        return partial(is_ancestor, descendant=key, bases=self._restored_keys)

    def _stop_captures(self) -> None:
        if self.state is VaultState.ACTIVE:
            self.state = VaultState.FROZEN
            self._services.rate_limiter.set_unlimited(True)

    def _state_bytes(self) -> int:
        budget = self.allocator.budget
        return 0 if budget is None else budget.state_bytes

    def snapshot_timeout_s(self) -> float:
        return replication_timeout_s(self._state_bytes(), self.progress.lag.safe_after_s)

    def min_replication_s(self) -> float:
        """Return how long the limit on the rate lets a snapshot take to its holders, if they lack all of it."""
        peer_count = len(self.assignment.peers) if self.assignment else 0
        return self._services.rate_limiter.min_transfer_s(peer_count * self._state_bytes())

    def _is_training_waiting(self) -> bool:
        """Return whether the workers have stopped, or wait until a forced step is safe."""
        if self.state is not VaultState.ACTIVE:
            return True
        verdict = self.coordinator.verdict
        forced_step = max([verdict.accepted_step, *(rank.forced_step for rank in self.ranks.values())])
        safe_step = -1 if verdict.safe is None else verdict.safe.step
        return forced_step > safe_step

    def freeze(self, answer: Callable[[messages.FrozenInventory], None], *, lists_all: bool = True) -> None:
        """Stop captures until the next ``assign``. ``answer`` gets all snapshots, as soon as they are sealed.

        ``lists_all``: also those in the files of other vaults' ranks.
        """
        ranks = None if lists_all else frozenset(self.ranks)
        self._scanner.set_ranks(ranks, has_written=self.state is VaultState.ACTIVE)
        self._stop_captures()
        loop = self._services.loop

        def list_files() -> None:
            self._scanner.refresh()
            timeout_s = _FAILING_SCAN_TIMEOUT_S if self.persister.problem else _SCAN_TIMEOUT_S
            loop.call_when(lambda: not self._scanner.is_scanning, lambda: answer(self.inventory()), timeout_s)

        def is_sealed() -> bool:
            return not any(rank.is_hashing for rank in self.ranks.values())

        # Wait one round of the loop, so that messages which workers have already sent are read first.
        loop.call_later(0.001, lambda: loop.call_when(is_sealed, list_files, _SEAL_TIMEOUT_S))

    def inventory(self) -> messages.FrozenInventory:
        scan = self._scanner.last_scan
        is_partial = self._scanner.ranks is not None
        copies = select_for_report(self.snapshots_in_memory(), scan.copies, is_partial=is_partial)
        is_any_complete = any(copy.for_all for copy in copies)
        unreadable = scan.unreadable
        if not unreadable and not is_any_complete and not is_partial:
            unreadable = scan.damaged

        return messages.FrozenInventory(
            copies=copies,
            ever=self.progress.ever_had_state,
            problem="; ".join(scan.problems),
            unlisted=scan.unlisted,
            unreadable=unreadable,
            skipped=scan.skipped,
        )

    def snapshots_in_memory(self) -> list[SnapshotInfo]:
        """Return all sealed snapshots and copies."""
        return [*self._host_ranks.all_snapshots(), *self.receiver.copies()]

    def _local_shared_parts(self, key: SnapshotKey) -> set[StatePart] | None:
        """Return the shared parts of the local ranks at this key, None if one of them has not sealed it.

        A vault that was started late lacks the safe key. It takes copies of that key only if memory is plentiful.
        """
        shared_parts = [copy.shared for rank in self.ranks.values() for copy in rank.snapshots() if copy.key == key]
        is_missed = key == self.coordinator.safe and not any(map(self.is_restoring, self.ranks.values()))
        if len(shared_parts) == len(self.ranks) or (is_missed and self.allocator.has_ample_memory):
            return set(shared_parts)
        return None

    def prepare_restore(self, request: RestoreRequest) -> None:
        """Start to load the snapshots. The old workers are gone, so their memory may be reused.

        Raises ValueError if a later generation has begun, as does ``assign``.
        """
        self._stop_captures()
        world_size = request.world_size or self._host_ranks.world_size
        self._enter_generation(request.generation, world_size, is_resized=request.old is not None)

        self._restored_keys[request.generation] = request.key
        known_lineages = (
            copy.lineage for copy in (*request.manifests, *self.snapshots_in_memory()) if copy.key == request.key
        )
        lineage = next(known_lineages, request.origin)
        self._lineages[request.generation] = lineage
        abandoned = request.abandoned if 0 in request.ranks else ()
        self.persister.abandoned_marker.abandon(abandoned, lineage)

        if self._restore_job is not None:
            self._restore_job.cancel()
        if not self.ranks.keys() >= set(request.ranks):  # ranks come that have no memory here
            for number in self.ranks.keys() - set(request.ranks):
                self.ranks[number].drop_except(self._ancestor_filter(request.key))
                self.ranks[number].memory.free_empty()
            self.receiver.drop_except(self._ancestor_filter(request.key))
            self.allocator.lend_buffers()

        old_group = request.old
        if old_group is None:
            target_rank = self._get_rank
        else:
            target_rank = partial(
                self._host_ranks.get_donor, old_world_size=old_group.world_size, restored_key=request.key
            )
        self._restore_job = RestoreJob(
            self._services,
            request,
            {self._get_rank(number): target_rank(number) for number in request.ranks},
            backups=[target_rank(number) for number in request.backups],
            listed=self._scanner.last_scan.copies,
            is_blocked=lambda: self.saver.is_setting_aside,
            free_memory=lambda: self._keep_only(request.key),
            on_done=self._on_restored,
        )

    def _keep_only(self, key: SnapshotKey) -> None:
        """Drop all snapshots that are not being restored, and free their memory, since the restore lacks some."""
        assert self._restore_job is not None
        self.persister.release_staging_memory()
        for rank in self.ranks.values():
            if not rank.is_restoring:
                rank.drop_except(lambda other: other == key)
                if rank not in self._restore_job.ranks:
                    rank.memory.free_empty()
        self._host_ranks.trim_retired(lambda other: other == key, keep_buffers_of=self._restore_job.ranks)
        self.receiver.drop_except(lambda other: other == key)
        self.allocator.lend_buffers()

    def _reclaim(self, is_overdue: bool) -> None:
        """Free what other ranks have left here in earlier generations, as far as no vault still restores from it.

        The safe key goes only if nothing else is left to free, and its backups first.
        """
        bytes_before = self._services.memory.held_bytes
        safe = self.coordinator.safe
        if is_overdue:
            self.persister.release_staging_memory()
        self.receiver.drop_stale(() if self._host_ranks.is_resized else self.ranks.keys())
        self._host_ranks.trim_retired(lambda key: key == safe)
        self.receiver.free_surplus()

        if self._services.memory.held_bytes >= bytes_before and self._restore_job is not None:
            self._host_ranks.close_retired(self._restore_job.backups)

        origins = {key.origin for rank in self.ranks.values() for key in rank.sealed_keys}
        is_restored = self.receiver.has_new_key or self.generation in origins
        if self._services.memory.held_bytes >= bytes_before and (is_overdue or is_restored):
            self.receiver.drop_stale(None)
            self._host_ranks.close_retired()
            self.receiver.free_surplus()

    def _on_restored(self, rank: LocalRank, fetched: FetchedSnapshot | None, reason: str) -> None:
        if fetched is None and self._restore_job is not None and rank in self._restore_job.backups:
            self._services.log(
                f"failed to load a backup copy of rank {rank.rank} from before the resize; continuing without it: {reason}"
            )
            rank.memory.free_empty()
        elif fetched is None:
            self._services.emit(vault_events.OperationFailed(rank=rank.rank, reason=reason))
        else:
            copy = fetched.copy
            self.progress.ever_had_state = True
            restored = vault_events.SnapshotRestored(
                rank=rank.rank,
                step=copy.step,
                origin=copy.origin,
                source=fetched.source,
                moved=fetched.transferred_bytes,
            )
            self._services.emit(restored)

            rank.drop_except(self._ancestor_filter(copy.key))
            if self._host_ranks.is_resized:
                rank.memory.free_empty()
            else:
                self.announcer.announce(copy)
            self.receiver.process_offers()

        self.answer_workers()
        self.on_changed()

    def assign(self, assignment: Assignment) -> None:
        """Begin or update the vault's task in a generation."""
        generation = assignment.generation
        is_new_generation = self.assignment is None or self.assignment.generation != generation
        self._enter_generation(generation, assignment.world_size, is_resized=assignment.is_resized)
        self.assignment = assignment
        safe = None if assignment.safe is None else SnapshotKey(*assignment.safe)
        default_lineage = generation if safe is None else safe.origin
        lineage = self._lineages.get(generation, default_lineage)
        if is_new_generation:
            self._reset_for_generation(assignment, safe, lineage)

        self.announcer.assign(assignment)
        self.receiver.assign(assignment)
        self.allocator.assign(assignment, is_new_generation=is_new_generation)
        self.persister.assign(assignment, lineage)
        self.coordinator.assign(assignment, safe, is_new_generation=is_new_generation)

        self.state = VaultState.ACTIVE
        self.answer_workers()
        self.on_changed()

    def _reset_for_generation(self, assignment: Assignment, safe: SnapshotKey | None, lineage: int) -> None:
        def keep(key: SnapshotKey) -> bool:
            return safe is not None and is_ancestor(key, descendant=safe, bases=self._restored_keys)

        self.progress.lag = LagMeter()
        if safe is not None:
            self._restored_keys.setdefault(assignment.generation, safe)

        self._host_ranks.retire(self.ranks.keys() - set(assignment.ranks))
        self._host_ranks.trim_retired(keep)
        for number in assignment.ranks:
            rank = self._get_rank(number)
            rank.begin_generation(assignment.generation, safe, assignment.topology, lineage)
            rank.drop_except(keep)
        self.receiver.drop_except(keep)

        if assignment.late:  # the vault before this one wrote files in this generation: they count
            self._scanner.refresh()

    def _enter_generation(self, generation: int, world_size: int, *, is_resized: bool) -> None:
        """Enter a generation and disconnect the workers of older ones. Ranks of another group's size are retired."""
        if generation < self.generation:
            raise ValueError(f"generation {generation} is over; the vault is already in generation {self.generation}")

        self.saver.cancel_rescue()
        if generation != self.generation:
            self.generation = generation
            self.state = VaultState.UNASSIGNED
            for rank in self.ranks.values():
                if rank.worker is not None:
                    rank.worker.close(f"this worker was superseded by generation {generation}")
            if is_resized or world_size != self._host_ranks.world_size:
                self._host_ranks.retire(self.ranks)
        self._host_ranks.world_size = world_size
        self._host_ranks.is_resized = is_resized

    def answer_workers(self) -> None:
        """Send the restored snapshots to the workers that wait for them, as far as they are known."""
        assignment = self.assignment
        restore_job = self._restore_job
        if assignment is None or assignment.generation != self.generation:
            return

        for rank in self.ranks.values():
            worker = rank.worker
            if worker is None or not worker.awaits_restore:
                continue
            if restore_job is not None and restore_job.request.generation == self.generation:
                restore_job.start(rank)
                answer = restore_job.answer_for(rank)
            elif assignment.safe is None:
                answer = (messages.SnapshotNotFound(), ())
            else:  # with a safe key, the request to prepare it is on its way
                answer = None
            if answer is not None:
                worker.awaits_restore = False
                worker.send(*answer)

    def send_local_part(self, rank: LocalRank) -> None:
        if self._restore_job is not None and self._restore_job.request.generation == self.generation:
            self._restore_job.send_local_part(rank)

    def on_changed(self) -> None:
        """Report to the coordinator and grant free buffers, after any change of snapshots, copies or the verdict."""
        self._host_ranks.match_shared_parts()
        self._services.rate_limiter.set_unlimited(self._is_training_waiting())
        if self.state is not VaultState.ACTIVE:
            self._balance_memory()
            return

        self.coordinator.report(self._build_report())
        verdict = self.coordinator.verdict
        if self._host_ranks.drop_unmatchable(verdict):
            self.allocator.invalidate_budget()

        # Before the grants, so that a snapshot which is to be written to files is not overwritten.
        self.persister.on_verdict(self._with_rollback_checkpoint(verdict), list(self.ranks.values()))
        self.receiver.on_verdict(verdict)
        self._balance_memory()

        if self.saver.is_setting_aside:
            return
        for rank in self.ranks.values():
            if not self.is_restoring(rank):
                rank.memory.grant_buffer(
                    verdict.is_reusable, self.snapshot_timeout_s(), self.progress.lag.safe_after_s or 0.0
                )

    def _with_rollback_checkpoint(self, verdict: GroupVerdict) -> GroupVerdict:
        """Add the order to write the step that the run has gone back to, if files have only abandoned ones."""
        if self._restore_job is None:
            return verdict
        request = self._restore_job.request
        if request.old is not None or request.key != verdict.safe or self.persister.catalog.persisted:
            return verdict
        is_rollback = any((step_range.step, step_range.origin) == request.key for step_range in request.abandoned)
        if is_rollback:
            return replace(verdict, persist=(request.key,))
        return verdict

    def _balance_memory(self) -> None:
        is_busy = self.saver.is_setting_aside or any(map(self.is_restoring, self.ranks.values()))
        if self.state is not VaultState.UNASSIGNED and not is_busy:
            self.allocator.balance(self.coordinator.verdict, self.generation, frozen=self.state is VaultState.FROZEN)

    def is_restoring(self, rank: LocalRank) -> bool:
        return self._restore_job is not None and self._restore_job.is_loading(rank)

    def _on_copies_need_memory(self) -> None:
        self.allocator.invalidate_budget()
        self._services.loop.call_soon(self.on_changed)

    def _build_report(self) -> VaultReport:
        ranks = self.ranks.values()
        complete, seen, settled_step = summarize_keys([self._rank_progress(rank) for rank in ranks])
        comparing = self._services.options.compare != "off"
        if ranks:
            digested = frozenset.intersection(*(rank.digested_keys for rank in ranks))
        else:
            digested = frozenset[SnapshotKey]()

        compared_ranks: tuple[int, ...] = ()
        digests: dict[SnapshotKey, dict[int, StateDigest]] = {}
        replays = []
        if comparing:
            compared_ranks = tuple(sorted(self.ranks))
            for rank in ranks:
                for key, digest in rank.state_digests(self.coordinator.safe, digested).items():
                    digests.setdefault(key, {})[rank.rank] = digest
                for result in rank.replay_results:
                    replays.append((rank.rank, result))

        return VaultReport(
            node_id=self._services.options.node_id,
            complete=complete,
            seen=seen,
            settled_step=settled_step,
            durable=frozenset(self.persister.catalog.persisted - self.persister.catalog.set_aside),
            ranks=compared_ranks,
            prints=digests,
            digested=digested,
            unstored=digested & {key for rank in ranks for key in rank.unmatched_checksums()},
            replays=tuple(replays),
            interval=max((rank.intervals.choice.steps for rank in ranks), default=0),
            replay_interval=max((rank.intervals.choice.replay_steps for rank in ranks), default=0),
            room=comparing and all(rank.memory.has_anchor_buffers for rank in ranks),
            is_short=self.allocator.budget is not None and self.allocator.budget.buffers < BUFFERS_WITH_ANCHORS,
            is_calm=all(rank.is_loss_stable for rank in ranks),
            safe=self.coordinator.safe,
            forced_step=max((rank.forced_step for rank in ranks), default=-1),
            accepted_step=self.coordinator.verdict.accepted_step,
            extra_step=max((rank.extra_step for rank in ranks), default=0),
            writing=self.persister.build_report(ranks, complete, self.coordinator.verdict),
            not_finite=min((rank.not_finite_step for rank in ranks if rank.not_finite_step is not None), default=None),
        )

    def _rank_progress(self, rank: LocalRank) -> tuple[int, dict[SnapshotKey, bool]]:
        keys = {}
        safe = self.coordinator.safe
        for buffer in rank.buffers:
            key = buffer.key
            if key is None or key.origin != self.generation or buffer.is_dropped:
                continue
            if safe is not None and key < safe:
                continue

            replication = self.announcer.replication_state(rank.rank, key)
            if replication is ReplicationState.FAILED:
                continue
            is_complete = replication is ReplicationState.COMPLETE and buffer.state is BufferState.SEALED
            # An aborted key gets no more copies. If it stayed unsettled, no later key would be aborted.
            if is_complete or not self.coordinator.verdict.is_aborted(key):
                keys[key] = is_complete
        return rank.last_step, keys

    def _on_verdict(self, verdict: GroupVerdict, previous: GroupVerdict) -> None:
        ranks = self.ranks.values()
        safe = verdict.safe
        if verdict.verified:
            self.receiver.mark_certified(verdict.verified)
            for rank in ranks:
                rank.mark_certified(verdict.verified)

        self.progress.on_verdict(verdict, ranks)
        if safe is not None and safe.origin == self.generation:
            self.progress.lag.record_safe(safe.step, time.monotonic())
            self._host_ranks.close_retired()

        has_accepted = verdict.accepted_step > previous.accepted_step
        if has_accepted and (safe is None or safe.step < verdict.accepted_step):
            for rank in ranks:
                rank.reopen(verdict.accepted_step)
            self.announcer.reannounce(SnapshotKey(verdict.accepted_step, self.generation))

        if verdict.steps != previous.steps:
            for rank in ranks:
                rank.skip_before(verdict.steps.not_before)
                if rank.worker is not None:
                    rank.worker.send(messages.Schedule(verdict.steps))

        if verdict.delete:
            self.persister.delete(verdict.delete, verdict.in_files, verdict.kept_files)
        self.on_changed()

    def _get_rank(self, number: int) -> LocalRank:
        return self._host_ranks.get_or_create(number, self._restored_keys.get(self.generation))

    def _on_sealed(self, copy: SnapshotInfo) -> None:
        if copy.rank in self.ranks and self.ranks[copy.rank].find(copy.key):  # else it has been retired meanwhile
            self.announcer.announce(copy)
            self.receiver.process_offers()

    def leave_group(self) -> None:
        """Stop working in the group, since there is no agent. The snapshots stay available to other vaults."""
        self._stop_captures()
        self.coordinator.leave_group()
        self.announcer.leave_group()

    def close(self) -> None:
        """Stop all threads and connections, after the loop has ended. The memory is freed with the process."""
        self.persister.stop()
        self.saver.close()
        self.receiver.close()
        self.leave_group()
