"""Connect a vault to its group's coordinator, or host the coordinator in this vault.

Vaults send reports to the coordinator and receive verdicts (see ``protocol.coordinator``). Each message supersedes the
previous message, so a lost connection or a new coordinator only causes a delay. While the coordinator is unreachable,
no key becomes safe and no buffer is freed for new captures, but training continues.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import msgspec

from lmres.gemini import vault_events
from lmres.gemini.protocol import messages
from lmres.gemini.protocol.certify import Certifier, CheckHistory
from lmres.gemini.protocol.coordinator import Coordinator, GroupVerdict, VaultReport
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.messages import Assignment, VaultMessage
from lmres.gemini.protocol.pre_spike import PreSpikeKeys
from lmres.gemini.vault.replication.links import VaultLink
from lmres.gemini.vault.services import VaultServices
from lmres.gemini.wire.channel import VaultChannel

_MAX_EARLY_REPORTS = 4096
_MAX_ANCHORS = 8
_MAX_UNBATCHED_MEMBERS = 32
"""Larger groups batch their reports for ``_BATCH_WINDOW_S``, to avoid work that is quadratic in the group size."""
_BATCH_WINDOW_S = 0.02
_HOLD_CHECK_INTERVAL_S = 1.0
FIRST_WRITE_S = 60.0
FIRST_WRITE_BYTES = 256 << 20
"""From this much snapshot memory on, the first time-based checkpoint is requested within ``FIRST_WRITE_S``.

The duration of that early write shows whether a final checkpoint would finish in time.
"""


class CoordinatorLink:
    """Delivers this vault's reports to the local or remote coordinator, and receives its verdicts.

    Args:
        services: The vault's shared resources.
        on_verdict: Called with each new verdict and the previous verdict.
    """

    def __init__(self, services: VaultServices, *, on_verdict: Callable[[GroupVerdict, GroupVerdict], None]) -> None:
        self._services = services
        self._on_verdict = on_verdict
        self.verdict = GroupVerdict()
        self._generation = 0
        self.local: Coordinator | None = None
        """The coordinator of the current generation if this vault hosts it, otherwise None."""
        self._link: VaultLink | None = None
        self._subscribers: dict[VaultChannel, str] = {}
        self._early_reports: dict[str, tuple[messages.Report, VaultChannel]] = {}
        self._batch: list[tuple[Coordinator, VaultReport, VaultChannel | None]] = []
        self._last_report: VaultReport | None = None
        self._sent_verdict_number = -1
        self._anchors: set[SnapshotKey] = set()
        self._certifier: Certifier | None = None  # also kept while another vault is the coordinator
        self._world_size = 0
        self._last_checkpoint_request_s = 0.0  # not reset between generations
        self._has_requested_checkpoint = False

    @property
    def safe(self) -> SnapshotKey | None:
        return self.verdict.safe

    @property
    def connected(self) -> bool:
        return self.local is not None or (self._link is not None and self._link.is_connected)

    def assign(self, assignment: Assignment, safe: SnapshotKey | None, *, is_new_generation: bool) -> None:
        """Become the coordinator or connect to it, as the assignment specifies.

        Args:
            assignment: The vault's role in the generation.
            safe: The key that the generation restores, or None if it starts at step 0.
            is_new_generation: Whether this is the generation's first assignment, which resets the verdict.
        """
        if not self._last_checkpoint_request_s:
            self._restart_checkpoint_timer()
        if is_new_generation:
            self._reset_for_generation(assignment, safe)

        peer = assignment.coordinator
        if peer is None or peer.node_id == self._services.options.node_id:
            self._become_coordinator(assignment, safe)
            return

        self.local = None
        if self._link is not None and self._link.peer == peer:
            self._send_report()
        else:
            self._disconnect()
            self._link = VaultLink(
                self._services, peer, on_connected=self._on_connected, on_message=self._receive_verdict
            )

    def _reset_for_generation(self, assignment: Assignment, safe: SnapshotKey | None) -> None:
        self._generation = assignment.generation
        pre_spike_keys: tuple[SnapshotKey, ...] = ()
        if safe is not None and not assignment.is_resized:
            pre_spike_keys = tuple(key for key in self.verdict.calm if key <= safe)
        self.verdict = GroupVerdict(number=-1, safe=safe, kept=pre_spike_keys, calm=pre_spike_keys)

        self._last_report = None
        self._sent_verdict_number = -1
        self.local = None
        self._subscribers.clear()
        if assignment.world_size != self._world_size:
            self._world_size = assignment.world_size
            self._certifier = None  # its history refers to rank numbers, which a resize invalidates

    def _become_coordinator(self, assignment: Assignment, safe: SnapshotKey | None) -> None:
        """Create the local coordinator or update its members, and process the reports that arrived early."""
        options = self._services.options
        members = frozenset(assignment.members or [options.node_id])
        self._disconnect()

        if self.local is None:
            certifier = None
            if options.compare != "off":
                # After a vault restart or a resize, no vault has digests of the restored key.
                base = None if assignment.late or assignment.is_resized else safe
                certifier = Certifier(
                    members=members,
                    origin=self._generation,
                    base=base,
                    is_base_certified=base in self._anchors,
                    is_replacement=assignment.late,
                    rejects_mismatches=options.compare == "hold",
                    anchors_in_files=options.anchors_in_files,
                    history=CheckHistory() if self._certifier is None else self._certifier.export_history(),
                )
                self._certifier = certifier
            self.local = Coordinator(
                members=members,
                safe=safe,
                durable_interval=options.durable_every,
                retention=options.retention,
                has_files=options.durable_directory is not None,
                certifier=certifier,
                pre_spike=PreSpikeKeys(self.verdict.calm) if options.keeps_calm else None,
            )

        self.local.members = members
        if self.local.certifier is not None:
            self.local.certifier.group.members = members
        revision = self.local.placement.revision
        self.local.placement.set_request(assignment.placement)
        if self.local.placement.revision != revision:
            self.send_verdict(self.local.verdict(), new_channels=())

        early_reports = self._early_reports
        self._early_reports = {}
        for message, channel in early_reports.values():
            if not channel.closed:
                self.receive_report(channel, message)

    def report(self, report: VaultReport) -> None:
        """Send a report to the coordinator, unless it equals the previous report."""
        if report != self._last_report:
            self._last_report = report
            self._send_report()

    def receive_report(self, channel: VaultChannel, message: messages.Report) -> None:
        """Pass another vault's report to the local coordinator, or buffer it until this vault takes that role."""
        node_id = message.report.node_id
        if message.generation == self._generation and self.local is not None:
            new_channel = None if channel in self._subscribers else channel
            self._subscribers[channel] = node_id
            self._enqueue_report(self.local, message.report, new_channel)
        elif message.generation >= self._generation and len(self._early_reports) < _MAX_EARLY_REPORTS:
            self._early_reports[node_id] = (message, channel)

    def request_checkpoint(self, step: int) -> None:
        """Have the local coordinator, if there is one, persist its first safe key from ``step`` on."""
        if self.local is not None:
            self.local.checkpoints.requested_step = step
            self._send_report()  # the coordinator decides only in response to reports

    def unsubscribe(self, channel: VaultChannel) -> None:
        self._subscribers.pop(channel, None)

    def leave_group(self) -> None:
        """Stop reporting and coordinating until the next assignment, because this vault has lost its agent."""
        self._disconnect()
        self.local = None
        self._subscribers.clear()

    def _restart_checkpoint_timer(self) -> None:
        """Restart the time-based checkpoint interval, and schedule the last report to be resent when it ends.

        The coordinator requests checkpoints only in response to reports, and the next snapshot may be minutes away.
        """
        self._last_checkpoint_request_s = time.monotonic()
        interval_s = self._services.options.durable_every_s
        if interval_s is not None:
            self._services.loop.call_later(interval_s, self._send_report)
            if not self._has_requested_checkpoint:
                self._services.loop.call_later(FIRST_WRITE_S, self._send_report)

    def _on_connected(self) -> None:
        """Reset the verdict number and resend the report, because a restarted coordinator has neither."""
        self.verdict = replace(self.verdict, number=-1)
        self._send_report()

    def _disconnect(self) -> None:
        if self._link is not None:
            self._link.close()
            self._link = None

    def _send_report(self) -> None:
        report = self._last_report
        if report is None:
            return
        if self.local is not None:
            self._enqueue_report(self.local, report, None)
        elif self._link is not None:
            self._link.send(messages.Report(self._generation, report))

    def _enqueue_report(self, coordinator: Coordinator, report: VaultReport, new_channel: VaultChannel | None) -> None:
        """Pass a report to the local coordinator: immediately in a small group, or else with the next batch.

        Args:
            coordinator: The recipient. The report is dropped if this coordinator is replaced in the meantime.
            report: The report of any vault.
            new_channel: The sender's connection if it has not received a verdict yet, otherwise None.
        """
        self._batch.append((coordinator, report, new_channel))
        if len(coordinator.members) <= _MAX_UNBATCHED_MEMBERS:
            self._process_reports()
        elif len(self._batch) == 1:
            self._services.loop.call_later(_BATCH_WINDOW_S, self._process_reports)

    def _process_reports(self) -> None:
        reports = [(report, channel) for coordinator, report, channel in self._batch if coordinator is self.local]
        self._batch = []
        if self.local is None or not reports:
            return

        if self._is_checkpoint_due():
            self.local.checkpoints.is_write_due = True
        verdict = self.local.add_reports(*(report for report, _ in reports))
        new_channels = [channel for _, channel in reports if channel is not None and not channel.closed]
        self.send_verdict(verdict, new_channels=new_channels)

    def _is_checkpoint_due(self) -> bool:
        interval_s = self._services.options.durable_every_s
        if interval_s is None:
            return False
        if not self._has_requested_checkpoint and self._services.memory.held_bytes >= FIRST_WRITE_BYTES:
            interval_s = min(interval_s, FIRST_WRITE_S)
        return time.monotonic() - self._last_checkpoint_request_s >= interval_s

    def _emit_events(self, coordinator: Coordinator) -> None:
        """Report the whole group's corruption findings and checkpoint health to this vault's agent."""
        if coordinator.certifier is not None:
            self._emit_corruption_events(coordinator.certifier)
        self._emit_checkpoint_events(coordinator)

    def _emit_corruption_events(self, certifier: Certifier) -> None:
        while certifier.group.findings:
            finding = certifier.group.findings.pop(0)
            step, origin = finding.key
            first_origin = origin if finding.then is None else finding.then
            fields = {**msgspec.to_builtins(finding), "step": step, "origin": origin, "then": first_origin}
            self._services.log(f"replicas differ: {fields}")
            self._services.emit(msgspec.convert(fields, vault_events.CorruptionFound))

        while certifier.group.coverage:
            coverage = certifier.group.coverage.pop(0)
            self._services.emit(
                vault_events.CheckCoverageChanged(
                    check=coverage.check, ranks=coverage.ranks, alone=coverage.uncovered, reason=coverage.reason
                )
            )

    def _emit_checkpoint_events(self, coordinator: Coordinator) -> None:
        while coordinator.checkpoints.health_changes:
            update = coordinator.checkpoints.health_changes.pop(0)
            if update.newest_checkpoint is None:
                newest = "there is no complete checkpoint"
            else:
                newest = f"step {update.newest_checkpoint.step} is the newest complete checkpoint"

            if update.problem:
                reason = (
                    f"checkpoints cannot be written ({update.node_id}: {update.problem}); {newest}."
                    " Training continues, and each later checkpoint will still be attempted"
                )
                self._services.emit(vault_events.OperationFailed(reason=reason))
            else:
                directory = self._services.options.durable_directory
                reason = f"checkpoints are written again: {newest} in {directory}"
                self._services.emit(vault_events.CheckpointsResumed(reason=reason))

        while coordinator.missed_permanent_steps:
            self._services.emit(vault_events.CheckpointMissed(step=coordinator.missed_permanent_steps.pop(0)))

    def send_verdict(self, verdict: GroupVerdict, new_channels: Sequence[VaultChannel]) -> None:
        """Broadcast a new verdict to all vaults, or send an unchanged verdict only to ``new_channels``.

        Nothing is sent until all members have reported.
        """
        if self.local is None or not self.local.has_all_reports:
            return
        self._emit_events(self.local)

        is_new = verdict.number != self._sent_verdict_number
        self._sent_verdict_number = verdict.number
        channels = list(self._subscribers) if is_new else new_channels
        for channel in channels:
            node_id = self._subscribers.get(channel, "")
            channel.send(messages.Verdict(self._generation, self.local.verdict_for(node_id)))
        if is_new:
            self._apply_verdict(self.local.verdict_for(self._services.options.node_id))

    def _receive_verdict(self, message: VaultMessage) -> None:
        if isinstance(message, messages.Verdict) and message.generation == self._generation:
            self._apply_verdict(message.verdict)

    def _apply_verdict(self, verdict: GroupVerdict) -> None:
        """Adopt a verdict and call ``on_verdict``, unless the verdict is a duplicate or outdated."""
        if verdict.number <= self.verdict.number:
            return

        previous = self.verdict
        if verdict.accepted_step < previous.accepted_step:  # a new coordinator does not know the forced step yet
            verdict = replace(verdict, accepted_step=previous.accepted_step)
        if verdict.persist and verdict.persist != self.verdict.persist:
            self._has_requested_checkpoint = True
            self._restart_checkpoint_timer()

        self.verdict = verdict
        if verdict.anchor is not None:
            self._anchors = {*sorted(self._anchors)[-_MAX_ANCHORS:], verdict.anchor}
        self._on_verdict(verdict, previous)


def summarize_keys(
    by_rank: Sequence[tuple[int, dict[SnapshotKey, bool]]],
) -> tuple[frozenset[SnapshotKey], frozenset[SnapshotKey], int]:
    """Combine the progress of the local ranks into the key fields of a ``VaultReport``.

    Args:
        by_rank: For each local rank, its last step and its keys of this generation. A key maps to True if it is sealed
            and all required peer copies exist.

    Returns:
        ``(complete, seen, settled_step)``: the keys that are complete for all ranks, the keys that any rank has, and
        the step up to which no further key can become complete.
    """
    seen = frozenset(key for _, keys in by_rank for key in keys)
    complete = frozenset(key for key in seen if all(keys.get(key, False) for _, keys in by_rank))

    settled_step = max((last_step for last_step, _ in by_rank), default=-1)
    for key in seen - complete:
        may_still_complete = all(key in keys or last_step < key.step for last_step, keys in by_rank)
        if may_still_complete:
            settled_step = min(settled_step, key.step - 1)
    return complete, seen, settled_step


@dataclass(slots=True, kw_only=True)
class _ReaderHold:
    coordinator: Coordinator
    step: int | None
    key: SnapshotKey | None
    renewed_s: float


class ReaderHolds:
    """Makes the coordinator retain steps for readers, such as ``lmres checkpoints export``, while training continues.

    1. A key can be held in memory only if all vaults still retain it: the safe key, or a key in ``GroupVerdict.kept``.
    2. With two buffers per rank, one more step becomes safe. Later captures are skipped until the hold ends.
    3. A hold ends when its connection closes, the generation changes, or no ping arrives for ``HOLD_TIMEOUT_S``.
    4. A hold is revoked if a forced snapshot needs the buffer, because a drain or stop would otherwise lose steps.
    """

    def __init__(self, services: VaultServices, link: CoordinatorLink) -> None:
        self._services = services
        self._link = link
        self._holds: dict[VaultChannel, _ReaderHold] = {}

    def add(self, channel: VaultChannel, step: int | None, *, in_memory: bool) -> None:
        """Hold a step for a reader, replacing its previous hold, and reply with ``StepHeld``.

        Args:
            channel: The reader's connection, which is refused if this vault is not the coordinator.
            step: The step to retain, or None for the safe step.
            in_memory: Whether to retain the snapshots in memory as well as the checkpoint files.
        """
        coordinator = self._link.local
        if coordinator is None:
            channel.refuse("this vault is not currently the snapshot coordinator of the run")
            return

        retained_keys = (coordinator.safe, *coordinator.verdict().kept)
        key = None
        if in_memory:
            for candidate in retained_keys:
                if candidate is not None and step in (None, candidate.step):
                    key = candidate
                    step = candidate.step
                    break

        hold = _ReaderHold(coordinator=coordinator, step=step, key=key, renewed_s=self._services.loop.active_time_s)
        self._holds[channel] = hold
        self._apply()
        channel.send(messages.StepHeld(key, self._services.options.durable_directory))
        self._check_expiry(channel, hold)

    def renew(self, channel: VaultChannel) -> None:
        if channel in self._holds:
            self._holds[channel].renewed_s = self._services.loop.active_time_s

    def remove(self, channel: VaultChannel) -> None:
        if self._holds.pop(channel, None) is not None:
            self._apply()

    def revoke_memory_holds(self) -> None:
        """Disconnect the readers that hold a key in memory, so that its buffers can be reused."""
        for channel, hold in list(self._holds.items()):
            if hold.key is not None:
                channel.refuse("the job needs this memory to save its newest step before a drain or shutdown")

    def _apply(self) -> None:
        """Pass the current holds to the coordinator, and broadcast the resulting verdict."""
        if self._link.local is not None:
            holds = [hold for hold in self._holds.values() if hold.coordinator is self._link.local]
            keys = frozenset(hold.key for hold in holds if hold.key is not None)
            steps = frozenset(hold.step for hold in holds if hold.step is not None)
            self._link.local.hold(keys, steps)
            self._link.send_verdict(self._link.local.verdict(), new_channels=())

    def _check_expiry(self, channel: VaultChannel, hold: _ReaderHold) -> None:
        if self._holds.get(channel) is not hold:
            return
        if hold.coordinator is not self._link.local:
            channel.refuse("the workers restarted")
        elif self._services.loop.active_time_s - hold.renewed_s > messages.HOLD_TIMEOUT_S:
            channel.refuse(f"the reader sent no heartbeat for {messages.HOLD_TIMEOUT_S:g} s")
        else:
            self._services.loop.call_later(_HOLD_CHECK_INTERVAL_S, lambda: self._check_expiry(channel, hold))
