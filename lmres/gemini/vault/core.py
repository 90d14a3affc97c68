"""The vault's central state machine, which tracks the generation and connects the vault's components.

All code in this module runs on the event loop thread.

1. The agent sets the generation and the key from which it resumes. Workers of other generations are not served.
2. A frozen vault grants no buffers. Its inventory includes the snapshots that were still being hashed at the freeze.
3. A restored snapshot is sealed in a buffer and is safe immediately. Snapshots that are not its ancestors are dropped.
4. A worker receives its snapshot once it is loaded and the assignment has arrived, in either order.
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
from lmres.gemini.protocol.first_placement import shard_id
from lmres.gemini.protocol.inventory import SnapshotInfo, SnapshotKey, StatePart, is_ancestor, select_for_report
from lmres.gemini.protocol.lag import LagMeter
from lmres.gemini.protocol.limits import replication_timeout_s
from lmres.gemini.protocol.link_summary import LinkSummary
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
_FAILING_SCAN_TIMEOUT_S = 0.2  # replaces _SCAN_TIMEOUT_S while checkpoint writes are failing


class VaultState(Enum):
    """The vault's state within a generation. The README of ``lmres.gemini`` lists the transitions."""

    UNASSIGNED = auto()
    """The vault has no assignment for the current generation yet. It may load snapshots, but serves no workers."""
    ACTIVE = auto()
    FROZEN = auto()
    """The vault grants no buffers and sends no reports to the coordinator, but still accepts peer copies."""


class VaultCore:
    """Executes the agent's commands, and drives capture, replication, checkpointing and restore in one vault.

    Args:
        services: The vault's shared resources.
        parts_port: The port from which other vaults fetch this vault's snapshot parts.
    """

    def __init__(self, services: VaultServices, *, parts_port: int) -> None:
        self._services = services
        self.state = VaultState.UNASSIGNED
        self.generation = 0
        self.assignment: Assignment | None = None
        """The latest assignment. While the vault is unassigned, it belongs to an earlier generation."""
        self._restored_keys: dict[int, SnapshotKey] = {}  # generation -> the key that it restored
        self._lineages: dict[int, int] = {}  # generation -> the lineage of its restored key
        self._restore_job: RestoreJob | None = None
        self._safe_notice = messages.SnapshotSafe()
        self._host_ranks = HostRanks(partial(LocalRank, services=services, on_sealed=self._on_sealed))
        self.ranks = self._host_ranks.local
        """The local ranks of the current generation, by global rank."""

        self.progress = SnapshotProgress(services)
        self.receiver = CopyReceiver(
            services, local_shared_parts=self._local_shared_parts, on_memory_needed=self._on_copies_need_memory
        )
        self.allocator = Allocator(services, self.ranks, self.receiver, self._reclaim)
        self.announcer = CopyAnnouncer(services, self.ranks, parts_port)
        self.coordinator = CoordinatorLink(services, on_verdict=self._on_verdict)
        self.reader_holds = ReaderHolds(services, self.coordinator)
        self.persister = Persister(services)
        self.scanner = CheckpointScanner(services, self.persister.catalog, self.progress)
        self.saver = Saver(
            services, self.persister.catalog, self.announcer, self.snapshots_in_memory, self.snapshot_timeout_s
        )

    @property
    def has_restored(self) -> bool:
        """Whether the current generation resumes from a snapshot."""
        return self.generation in self._restored_keys

    def _ancestor_filter(self, key: SnapshotKey) -> Callable[[SnapshotKey], bool]:
        """Return a predicate that accepts ``key`` and the keys from which it descends."""
        return partial(is_ancestor, descendant=key, bases=self._restored_keys)

    def _stop_captures(self) -> None:
        if self.state is VaultState.ACTIVE:
            self.state = VaultState.FROZEN
            self._set_copy_priority()
            self.announcer.stop_awaiting_choice()

    def _set_copy_priority(self) -> None:
        """Let peer copies use the fastest link and ignore the rate limit while training waits for them."""
        is_waiting = self._is_training_waiting()
        self._services.rate_limiter.set_unlimited(is_waiting)
        self._services.links.spares_fast_link = not is_waiting and self.coordinator.verdict.steps.spares_fast_link

    def link_summary(self) -> LinkSummary | None:
        return self._services.links.summary(is_spared=self.coordinator.verdict.steps.spares_fast_link)

    def _state_bytes(self) -> int:
        budget = self.allocator.budget
        return 0 if budget is None else budget.state_bytes

    def snapshot_timeout_s(self) -> float:
        """Return the time allowed for a snapshot to become safe, based on the state size and the measured lag."""
        return replication_timeout_s(self._state_bytes(), self.progress.lag.safe_after_s)

    def min_replication_s(self) -> float:
        """Return the minimum time to send a full snapshot to all peers under the rate limit."""
        peer_count = len(self.assignment.peers) if self.assignment else 0
        return self._services.rate_limiter.min_transfer_s(peer_count * self._state_bytes())

    def _is_training_waiting(self) -> bool:
        """Return whether the workers have stopped or are blocked until a forced snapshot becomes safe."""
        if self.state is not VaultState.ACTIVE:
            return True
        verdict = self.coordinator.verdict
        forced_step = max([verdict.accepted_step, *(rank.forced_step for rank in self.ranks.values())])
        safe_step = -1 if verdict.safe is None else verdict.safe.step
        return forced_step > safe_step

    def freeze(self, answer: Callable[[messages.FrozenInventory], None], *, lists_all: bool = True) -> None:
        """Stop captures until the next ``assign``, and report the vault's inventory asynchronously.

        Args:
            answer: Called with the inventory once pending hashing and a checkpoint scan have finished or timed out.
            lists_all: Whether to scan the checkpoint files of all ranks, instead of only those of the local ranks.
        """
        ranks = None if lists_all else frozenset(self.ranks)
        self.scanner.set_ranks(ranks, has_written=self.state is VaultState.ACTIVE)
        self._stop_captures()
        loop = self._services.loop

        def list_files() -> None:
            self.scanner.refresh()
            timeout_s = _FAILING_SCAN_TIMEOUT_S if self.persister.problem else _SCAN_TIMEOUT_S
            loop.call_when(lambda: not self.scanner.is_scanning, lambda: answer(self.inventory()), timeout_s)

        def is_sealed() -> bool:
            return not any(rank.is_hashing for rank in self.ranks.values())

        # Yield to the loop once, so that messages that the workers have already sent are handled first.
        loop.call_later(0.001, lambda: loop.call_when(is_sealed, list_files, _SEAL_TIMEOUT_S))

    def inventory(self) -> messages.FrozenInventory:
        """Build the inventory from the snapshots in memory and the latest scan of the checkpoint directory."""
        scan = self.scanner.last_scan
        is_partial = self.scanner.ranks is not None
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
            is_damaged=unreadable != scan.unreadable,
            has_first_replica=scan.has_first_replica,
            skipped=scan.skipped,
        )

    def snapshots_in_memory(self) -> list[SnapshotInfo]:
        """Return the sealed snapshots of local and retired ranks, and all peer copies."""
        return [*self._host_ranks.all_snapshots(), *self.receiver.copies()]

    def _local_shared_parts(self, key: SnapshotKey) -> set[StatePart] | None:
        """Return the local ranks' shared parts for ``key``, or None until all local ranks have sealed that key.

        A replacement vault never seals the safe key that predates it. It returns a result for that key anyway, and thus
        accepts peer copies of it, only if memory is ample.
        """
        shared_parts = [copy.shared for rank in self.ranks.values() for copy in rank.snapshots() if copy.key == key]
        is_missed = key == self.coordinator.safe and not any(map(self.is_restoring, self.ranks.values()))
        if len(shared_parts) == len(self.ranks) or (is_missed and self.allocator.has_ample_memory):
            return set(shared_parts)
        return None

    def prepare_restore(self, request: RestoreRequest) -> None:
        """Enter the request's generation, and start loading the snapshots that its workers will restore.

        The previous workers have exited by now, so their buffers may be reused.

        Raises:
            ValueError: If the vault is already in a later generation.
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
        self.persister.abandoned_marker.abandon(request.abandoned, lineage, has_rank_zero=0 in request.ranks)

        if self._restore_job is not None:
            self._restore_job.cancel()
        if not self.ranks.keys() >= set(request.ranks):  # make room for ranks that are new to this host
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
            listed=self.scanner.last_scan.copies,
            is_blocked=lambda: self.saver.is_setting_aside,
            free_memory=lambda: self._keep_only(request.key),
            on_done=self._on_restored,
        )

    def _keep_only(self, key: SnapshotKey) -> None:
        """Drop the snapshots of all keys except ``key``, to free memory for a restore that has run out."""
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
        """Free the retired ranks and stale peer copies that are left over from earlier generations.

        Other vaults may still be restoring the safe key. Its last copies are therefore dropped only if nothing else can
        be freed, starting with the backups.

        Args:
            is_overdue: Whether the shortage has lasted too long. If so, checkpoint staging memory is freed too, and the
                safe key is dropped even before a new capture shows that the restore is over.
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
        """Report the outcome of loading one rank's snapshot. On failure, ``fetched`` is None and ``reason`` is set."""
        if fetched is None and self._restore_job is not None and rank in self._restore_job.backups:
            self._services.log(
                f"failed to load a backup copy of rank {rank.rank} from before the resize;"
                f" continuing without it: {reason}"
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
        """Apply a new or updated assignment to all components, and make the vault active.

        Raises:
            ValueError: If the vault is already in a later generation.
        """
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
        """Set up the assigned ranks, retire all other ranks, and keep only the ``safe`` key and its ancestors."""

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

        if assignment.late:  # pick up the checkpoints that the previous vault wrote in this generation
            self.scanner.refresh()

    def _enter_generation(self, generation: int, world_size: int, *, is_resized: bool) -> None:
        """Switch to a generation: disconnect older workers, and retire all ranks if the world size has changed."""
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
        """Send each waiting worker the result of its restore, if available. Start on-demand loads as needed."""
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
                if answer is None and worker.awaits_preview:
                    worker.awaits_preview = False
                    restore_job.send_local_part(rank)
            elif assignment.safe is None:
                answer = (messages.SnapshotNotFound(), ())
            else:  # there is a key to restore, but the agent's restore request has not arrived yet
                answer = None
            if answer is not None:
                worker.awaits_restore = False
                worker.send(*answer)

    def send_ranges(self, rank: LocalRank, ranges: tuple[messages.PartRange, ...]) -> None:
        """Send a rank's worker ranges of its snapshot in advance, if the current generation has a restore job."""
        if self._restore_job is not None and self._restore_job.request.generation == self.generation:
            self._restore_job.send_ranges(rank, ranges)

    def on_changed(self) -> None:
        """Report to the coordinator, start due checkpoints, rebalance memory and grant free buffers.

        Components call this after any change to the snapshots, the peer copies or the verdict.
        """
        self._host_ranks.match_shared_parts()
        self._set_copy_priority()
        if self.state is not VaultState.ACTIVE:
            self._balance_memory()
            return

        self.coordinator.report(self._build_report())
        verdict = self.coordinator.verdict
        if self._host_ranks.drop_unmatchable(verdict):
            self.allocator.invalidate_budget()

        # This must precede the grants, so that a snapshot that is due for a checkpoint is not overwritten.
        self.persister.on_verdict(self._with_rollback_checkpoint(verdict), list(self.ranks.values()))
        self.receiver.on_verdict(verdict)
        self._balance_memory()

        if self.saver.is_setting_aside:
            return
        lag = self.progress.lag
        if lag.safe_step != self._safe_notice.step:
            self._safe_notice = messages.SnapshotSafe(lag.safe_step, lag.transfer_s, self.receiver.slow_link_s())
        for rank in self.ranks.values():
            if not self.is_restoring(rank):
                rank.memory.grant_buffer(verdict.is_reusable, self.snapshot_timeout_s(), self._safe_notice)

    def _with_rollback_checkpoint(self, verdict: GroupVerdict) -> GroupVerdict:
        """Make the verdict request a checkpoint of the restored key, if a rollback has abandoned all checkpoints."""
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
        """Summarize the local snapshots, digests, replay results and checkpoint status for the coordinator."""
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
            shards=self._shards(),
            digested=digested,
            unstored=digested & {key for rank in ranks for key in rank.unmatched_checksums()},
            replays=tuple(replays),
            interval=max((rank.intervals.choice.steps for rank in ranks), default=0),
            replay_interval=max((rank.intervals.choice.replay_steps for rank in ranks), default=0),
            spares_fast_link=any(rank.intervals.choice.spares_fast_link for rank in ranks),
            room=comparing and all(rank.memory.has_anchor_buffers for rank in ranks),
            is_short=self.allocator.budget is not None and self.allocator.budget.buffers < BUFFERS_WITH_ANCHORS,
            is_calm=all(rank.is_loss_stable for rank in ranks),
            step_before_spike=max((rank.step_before_spike for rank in ranks), default=0),
            safe=self.coordinator.safe,
            forced_step=max((rank.forced_step for rank in ranks), default=-1),
            accepted_step=self.coordinator.verdict.accepted_step,
            extra_step=max((rank.extra_step for rank in ranks), default=0),
            writing=self.persister.build_report(ranks, complete, self.coordinator.verdict),
            not_finite=min((rank.not_finite_step for rank in ranks if rank.not_finite_step is not None), default=None),
        )

    def _shards(self) -> tuple[tuple[SnapshotKey, str], ...]:
        """Return the ``shard_id`` of this generation's sealed keys, if the coordinator places the peer copies."""
        if self.assignment is None or self.assignment.placement is None:
            return ()
        parts_by_key: dict[SnapshotKey, list[StatePart]] = {}
        for rank in self.ranks.values():
            for copy in rank.snapshots():
                if copy.origin == self.generation:
                    parts_by_key.setdefault(copy.key, []).append(copy.shared)
        sealed = ((key, parts) for key, parts in parts_by_key.items() if len(parts) == len(self.ranks))
        return tuple(sorted((key, shard_id(parts)) for key, parts in sealed))

    def _rank_progress(self, rank: LocalRank) -> tuple[int, dict[SnapshotKey, bool]]:
        """Return a rank's last step, and whether each of its live keys is complete, for ``summarize_keys``."""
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
            # An aborted key is no longer replicated. Reporting it as pending would keep later keys from being aborted.
            if is_complete or not self.coordinator.verdict.is_aborted(key):
                keys[key] = is_complete
        return rank.last_step, keys

    def _on_verdict(self, verdict: GroupVerdict, previous: GroupVerdict) -> None:
        """Apply a new verdict from the coordinator to the local ranks, their workers and the checkpoints."""
        ranks = self.ranks.values()
        safe = verdict.safe
        if verdict.holders is not None:
            self.announcer.use_chosen_peers(verdict.holders)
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
            self.persister.delete(verdict.delete, verdict.in_files, verdict.kept_files, verdict.failed)
        self.on_changed()

    def _get_rank(self, number: int) -> LocalRank:
        return self._host_ranks.get_or_create(number, self._restored_keys.get(self.generation))

    def _on_sealed(self, copy: SnapshotInfo) -> None:
        """Announce a newly sealed snapshot to the peers, and resume the peer copies that were waiting for it."""
        if copy.rank in self.ranks and self.ranks[copy.rank].find(copy.key):  # the rank may have been retired since
            self.announcer.announce(copy)
            self.receiver.process_offers()

    def leave_group(self) -> None:
        """Stop capturing, reporting and announcing after losing the agent. Other vaults can still fetch snapshots."""
        self._stop_captures()
        self.coordinator.leave_group()
        self.announcer.leave_group()

    def close(self) -> None:
        """Cancel background work and close connections after the loop has stopped."""
        self.persister.stop()
        self.saver.close()
        self.receiver.close()
        self.leave_group()
