"""This vault's place in the group: it reports to the coordinator, or it is the coordinator itself.

Reports go to the coordinator, and verdicts come back (``protocol.coordinator``). Each message replaces the last one, so
a lost connection or a new coordinator costs only time. While the coordinator cannot be reached, no key becomes safe and
no buffer is granted. Training continues.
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
"""A larger group's reports are collected for ``_BATCH_WINDOW_S``. Else the work would grow with the group's square."""
_BATCH_WINDOW_S = 0.02
_HOLD_CHECK_INTERVAL_S = 1.0
FIRST_WRITE_S = 60.0
FIRST_WRITE_BYTES = 256 << 20
"""A vault that holds so much orders its first checkpoint early. Its time shows whether the last one would fit."""


class CoordinatorLink:
    """The coordinator of the group if it is in this vault, or else the connection to it.

    ``on_verdict`` gets each new verdict, and the one before.
    """

    def __init__(self, services: VaultServices, *, on_verdict: Callable[[GroupVerdict, GroupVerdict], None]) -> None:
        self._services = services
        self._on_verdict = on_verdict
        self.verdict = GroupVerdict()
        self._generation = 0
        self.local: Coordinator | None = None
        """The coordinator of this generation, if it is in this vault."""
        self._link: VaultLink | None = None
        self._subscribers: dict[VaultChannel, str] = {}
        self._early_reports: dict[str, tuple[messages.Report, VaultChannel]] = {}
        self._batch: list[tuple[Coordinator, VaultReport, VaultChannel | None]] = []
        self._last_report: VaultReport | None = None
        self._sent_verdict_number = -1
        self._anchors: set[SnapshotKey] = set()
        self._certifier: Certifier | None = None  # also kept while another vault is the coordinator
        self._world_size = 0
        self._last_checkpoint_request_s = 0.0  # when files were last ordered, in any generation
        self._has_requested_checkpoint = False

    @property
    def safe(self) -> SnapshotKey | None:
        return self.verdict.safe

    @property
    def connected(self) -> bool:
        return self.local is not None or (self._link is not None and self._link.is_connected)

    def assign(self, assignment: Assignment, safe: SnapshotKey | None, *, is_new_generation: bool) -> None:
        """Become the coordinator, or connect to it. ``new``: the assignment begins a generation, from ``safe``."""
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
            self._certifier = None  # it knows ranks by their numbers

    def _become_coordinator(self, assignment: Assignment, safe: SnapshotKey | None) -> None:
        options = self._services.options
        members = frozenset(assignment.members or [options.node_id])
        self._disconnect()

        if self.local is None:
            certifier = None
            if options.compare != "off":
                base = None if assignment.late or assignment.is_resized else safe  # no vault has digests of it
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

        early_reports = self._early_reports
        self._early_reports = {}
        for message, channel in early_reports.values():
            if not channel.closed:
                self.receive_report(channel, message)

    def report(self, report: VaultReport) -> None:
        """Send the report to the coordinator if it has changed."""
        if report != self._last_report:
            self._last_report = report
            self._send_report()

    def receive_report(self, channel: VaultChannel, message: messages.Report) -> None:
        """Handle the report of another vault. This vault is the coordinator, or will be soon."""
        node_id = message.report.node_id
        if message.generation == self._generation and self.local is not None:
            new_channel = None if channel in self._subscribers else channel
            self._subscribers[channel] = node_id
            self._enqueue_report(self.local, message.report, new_channel)
        elif message.generation >= self._generation and len(self._early_reports) < _MAX_EARLY_REPORTS:
            self._early_reports[node_id] = (message, channel)

    def unsubscribe(self, channel: VaultChannel) -> None:
        self._subscribers.pop(channel, None)

    def leave_group(self) -> None:
        """Stop reporting and deciding, since this vault has no agent. The next assignment ends that."""
        self._disconnect()
        self.local = None
        self._subscribers.clear()

    def _restart_checkpoint_timer(self) -> None:
        """Only a report leads to an order, and the next snapshot may be minutes away. So one is repeated on time."""
        self._last_checkpoint_request_s = time.monotonic()
        interval_s = self._services.options.durable_every_s
        if interval_s is not None:
            self._services.loop.call_later(interval_s, self._send_report)
            if not self._has_requested_checkpoint:
                self._services.loop.call_later(FIRST_WRITE_S, self._send_report)

    def _on_connected(self) -> None:
        """Start again, since the coordinator may be a new process. That counts from 0 and has no reports yet."""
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
        """Hand a report to the coordinator, now or soon. ``fresh``: its connection, if that has had no verdict yet."""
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
        """Tell this vault's agent, for the whole group, what the checks have found and how the writes go."""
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
        """Send a new verdict to all vaults. If it is not new, send it only to ``to``."""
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
        if verdict.number <= self.verdict.number:
            return

        previous = self.verdict
        if verdict.accepted_step < previous.accepted_step:  # a new coordinator has not heard of that step yet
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
    """Return ``complete``, ``seen`` and ``settled_step`` of a ``VaultReport``.

    ``by_rank``: for each local rank the last step it sealed, and its keys of this generation. The value of a key is
    True if all required copies exist, and False if some are still missing.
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
    """Has the coordinator keep steps for readers, such as ``lmres checkpoints export``, while the training goes on.

    1. Only a key that every vault still must keep can be held in memory: the safe one, or one that is kept for replay.
    2. With two buffers, one more step becomes safe, and later captures are skipped until the hold ends.
    3. A hold ends with its connection, with the generation, and if the reader is silent for ``HOLD_S``.
    4. A hold gives way if a forced step needs the buffer, since a drain or a stop would lose steps otherwise.
    """

    def __init__(self, services: VaultServices, link: CoordinatorLink) -> None:
        self._services = services
        self._link = link
        self._holds: dict[VaultChannel, _ReaderHold] = {}

    def add(self, channel: VaultChannel, step: int | None, *, in_memory: bool) -> None:
        """Hold this step (None: the safe one) in place of the one that this reader has held, and answer it."""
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
        """End the holds of keys in memory."""
        for channel, hold in list(self._holds.items()):
            if hold.key is not None:
                channel.refuse("the job needs this memory to save its newest step before a drain or shutdown")

    def _apply(self) -> None:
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
