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
from lmres.gemini.protocol.calm import CalmKeys
from lmres.gemini.protocol.certify import Certifier, LearnedChecks
from lmres.gemini.protocol.coordinator import Coordinator, GroupVerdict, VaultReport
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.protocol.messages import Assignment, VaultMessage
from lmres.gemini.vault.replication.links import VaultLink
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.channel import VaultChannel

_MAX_EARLY = 4096
_MAX_ANCHORS = 8
_ONE_BY_ONE = 32
"""A larger group's reports are collected for ``_COLLECT_S``. Else the work would grow with the group's square."""
_COLLECT_S = 0.02
_CHECK_HOLD_S = 1.0
FIRST_WRITE_S, FIRST_WRITE_BYTES = 60.0, 256 << 20
"""A vault that holds so much orders its first checkpoint early. Its time shows whether the last one would fit."""


class CoordinatorLink:
    """The coordinator of the group if it is in this vault, or else the connection to it.

    ``on_verdict`` gets each new verdict, and the one before.
    """

    def __init__(self, services: Services, *, on_verdict: Callable[[GroupVerdict, GroupVerdict], None]) -> None:
        self._services = services
        self._on_verdict = on_verdict
        self.verdict = GroupVerdict()
        self._generation = 0
        self.local: Coordinator | None = None
        """The coordinator of this generation, if it is in this vault."""
        self._link: VaultLink | None = None
        self._listeners: dict[VaultChannel, str] = {}
        self._early: dict[str, tuple[messages.Report, VaultChannel]] = {}
        self._collected: list[tuple[Coordinator, VaultReport, VaultChannel | None]] = []
        self._reported: VaultReport | None = None
        self._sent_number = -1
        self._anchors: set[Key] = set()
        self._certifier: Certifier | None = None  # also kept while another vault is the coordinator
        self._world_size = 0
        self._ordered_s = 0.0  # when files were last ordered, in any generation
        self._has_ordered = False

    @property
    def safe(self) -> Key | None:
        return self.verdict.safe

    @property
    def connected(self) -> bool:
        return self.local is not None or (self._link is not None and self._link.up)

    def assign(self, assignment: Assignment, safe: Key | None, *, new: bool) -> None:
        """Become the coordinator, or connect to it. ``new``: the assignment begins a generation, from ``safe``."""
        if not self._ordered_s:
            self._start_clock()
        if new:
            self._generation = assignment.generation
            calm = tuple(key for key in self.verdict.calm if safe and key <= safe and not assignment.is_resized)
            self.verdict = GroupVerdict(number=-1, safe=safe, kept=calm, calm=calm)
            self._reported = None
            self._sent_number = -1
            self.local = None
            self._listeners.clear()
            if assignment.world_size != self._world_size:
                self._world_size, self._certifier = assignment.world_size, None  # it knows ranks by their numbers
        peer = assignment.coordinator
        if peer is None or peer.node_id == self._services.options.node_id:
            self._lead(assignment, safe)
            return
        self.local = None
        if self._link is not None and self._link.peer == peer:
            self._send_report()
        else:
            self._disconnect()
            self._link = VaultLink(self._services, peer, on_up=self._welcomed, on_message=self._receive_verdict)

    def _lead(self, assignment: Assignment, safe: Key | None) -> None:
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
                    certified=base in self._anchors,
                    late=assignment.late,
                    holds_back=options.compare == "hold",
                    in_files=options.anchors_in_files,
                    learned=LearnedChecks() if self._certifier is None else self._certifier.hand_on(),
                )
                self._certifier = certifier
            self.local = Coordinator(
                members=members,
                safe=safe,
                durable_interval=options.durable_every,
                retention=options.retention,
                has_files=options.durable_directory is not None,
                certifier=certifier,
                calm=CalmKeys(self.verdict.calm) if options.keeps_calm else None,
            )
        self.local.members = members
        if self.local.certifier is not None:
            self.local.certifier.group.members = members
        early, self._early = self._early, {}
        for message, channel in early.values():
            if not channel.closed:
                self.receive_report(channel, message)

    def report(self, report: VaultReport) -> None:
        """Send the report to the coordinator if it has changed."""
        if report != self._reported:
            self._reported = report
            self._send_report()

    def receive_report(self, channel: VaultChannel, message: messages.Report) -> None:
        """Handle the report of another vault. This vault is the coordinator, or will be soon."""
        node_id = message.report.node_id
        if message.generation == self._generation and self.local is not None:
            fresh = channel not in self._listeners
            self._listeners[channel] = node_id
            self._collect(self.local, message.report, channel if fresh else None)
        elif message.generation >= self._generation and len(self._early) < _MAX_EARLY:
            self._early[node_id] = (message, channel)

    def forget(self, channel: VaultChannel) -> None:
        self._listeners.pop(channel, None)

    def leave_group(self) -> None:
        """Stop reporting and deciding, since this vault has no agent. The next assignment ends that."""
        self._disconnect()
        self.local = None
        self._listeners.clear()

    def _start_clock(self) -> None:
        """Only a report leads to an order, and the next snapshot may be minutes away. So one is repeated on time."""
        self._ordered_s = time.monotonic()
        if (every_s := self._services.options.durable_every_s) is not None:
            self._services.loop.after(every_s, self._send_report)
            if not self._has_ordered:
                self._services.loop.after(FIRST_WRITE_S, self._send_report)

    def _welcomed(self) -> None:
        """Start again, since the coordinator may be a new process. That counts from 0 and has no reports yet."""
        self.verdict = replace(self.verdict, number=-1)
        self._send_report()

    def _disconnect(self) -> None:
        if self._link is not None:
            self._link.close()
            self._link = None

    def _send_report(self) -> None:
        report = self._reported
        if report is None:
            return
        if self.local is not None:
            self._collect(self.local, report, None)
        elif self._link is not None:
            self._link.send(messages.Report(self._generation, report))

    def _collect(self, coordinator: Coordinator, report: VaultReport, fresh: VaultChannel | None) -> None:
        """Hand a report to the coordinator, now or soon. ``fresh``: its connection, if that has had no verdict yet."""
        self._collected.append((coordinator, report, fresh))
        if len(coordinator.members) <= _ONE_BY_ONE:
            self._judge()
        elif len(self._collected) == 1:
            self._services.loop.after(_COLLECT_S, self._judge)

    def _judge(self) -> None:
        collected = [item for item in self._collected if item[0] is self.local]
        self._collected = []
        if self.local is not None and collected:
            every_s = self._services.options.durable_every_s
            if every_s is not None:
                if not self._has_ordered and self._services.memory.held >= FIRST_WRITE_BYTES:
                    every_s = min(every_s, FIRST_WRITE_S)
                self.local.files.is_time |= time.monotonic() - self._ordered_s >= every_s
            verdict = self.local.report(*(report for _, report, _ in collected))
            self.send_verdict(verdict, to=[c for _, _, c in collected if c is not None and not c.closed])

    def _report_news(self, coordinator: Coordinator) -> None:
        """Tell this vault's agent, for the whole group, what the checks have found and how the writes go."""
        certifier = coordinator.certifier
        while certifier is not None and certifier.group.findings:
            found = certifier.group.findings.pop(0)
            step, origin = found.key
            then = origin if found.then is None else found.then
            fields = {**msgspec.to_builtins(found), "step": step, "origin": origin, "then": then}
            self._services.log(f"replicas differ: {fields}")
            self._services.emit(msgspec.convert(fields, vault_events.CorruptionFound))
        while certifier is not None and certifier.group.coverage:
            covered = certifier.group.coverage.pop(0)
            self._services.emit(
                vault_events.CheckCoverageChanged(
                    check=covered.check, ranks=covered.ranks, alone=covered.alone, reason=covered.reason
                )
            )
        while coordinator.files.news:
            item = coordinator.files.news.pop(0)
            if item.in_files is None:
                newest = "no step is"
            else:
                newest = f"step {item.in_files.step} is"
            if item.problem:
                failed = f"checkpoints cannot be written ({item.node_id}: {item.problem})"
                reason = f"{failed}. Training goes on, {newest} complete in files, and each later checkpoint is tried"
                self._services.emit(vault_events.OperationFailed(reason=reason))
            else:
                directory = self._services.options.durable_directory
                reason = f"checkpoints are written again: {newest} complete in {directory}"
                self._services.emit(vault_events.CheckpointsResumed(reason=reason))
        while coordinator.not_kept:
            self._services.emit(vault_events.CheckpointMissed(step=coordinator.not_kept.pop(0)))

    def send_verdict(self, verdict: GroupVerdict, to: Sequence[VaultChannel]) -> None:
        """Send a new verdict to all vaults. If it is not new, send it only to ``to``."""
        if self.local is None or not self.local.has_heard_all:
            return
        self._report_news(self.local)
        is_new = verdict.number != self._sent_number
        self._sent_number = verdict.number
        for channel in list(self._listeners) if is_new else to:
            channel.send(messages.Verdict(self._generation, self.local.verdict_for(self._listeners.get(channel, ""))))
        if is_new:
            self._apply(self.local.verdict_for(self._services.options.node_id))

    def _receive_verdict(self, message: VaultMessage) -> None:
        if isinstance(message, messages.Verdict) and message.generation == self._generation:
            self._apply(message.verdict)

    def _apply(self, verdict: GroupVerdict) -> None:
        if verdict.number <= self.verdict.number:
            return
        before = self.verdict
        if verdict.accepted_step < before.accepted_step:  # a new coordinator has not heard of that step yet
            verdict = replace(verdict, accepted_step=before.accepted_step)
        if verdict.persist and verdict.persist != self.verdict.persist:
            self._has_ordered = True
            self._start_clock()
        self.verdict = verdict
        if verdict.anchor is not None:
            self._anchors = {*sorted(self._anchors)[-_MAX_ANCHORS:], verdict.anchor}
        self._on_verdict(verdict, before)


def sum_up_keys(by_rank: Sequence[tuple[int, dict[Key, bool]]]) -> tuple[frozenset[Key], frozenset[Key], int]:
    """Return ``complete``, ``seen`` and ``settled_step`` of a ``VaultReport``.

    ``by_rank``: for each local rank the last step it sealed, and its keys of this generation. The value of a key is
    True if all required copies exist, and False if some are still missing.
    """
    seen = frozenset(key for _, keys in by_rank for key in keys)
    complete = frozenset(key for key in seen if all(keys.get(key, False) for _, keys in by_rank))
    newest = max((last for last, _ in by_rank), default=-1)
    open_steps = [key.step for key in seen - complete if all(key in keys or last < key.step for last, keys in by_rank)]
    return complete, seen, min([*open_steps, newest + 1]) - 1


@dataclass(slots=True, kw_only=True)
class _ReaderHold:
    coordinator: Coordinator
    step: int | None
    key: Key | None
    heard_s: float


class ReaderHolds:
    """Has the coordinator keep steps for readers, such as ``lmres checkpoints export``, while the training goes on.

    1. Only a key that every vault still must keep can be held in memory: the safe one, or one that is kept for replay.
    2. With two buffers, one more step becomes safe, and later captures are skipped until the hold ends.
    3. A hold ends with its connection, with the generation, and if the reader is silent for ``HOLD_S``.
    4. A hold gives way if a forced step needs the buffer, since a drain or a stop would lose steps otherwise.
    """

    def __init__(self, services: Services, link: CoordinatorLink) -> None:
        self._services = services
        self._link = link
        self._holds: dict[VaultChannel, _ReaderHold] = {}

    def add(self, channel: VaultChannel, step: int | None, *, in_memory: bool) -> None:
        """Hold this step (None: the safe one) in place of the one that this reader has held, and answer it."""
        coordinator = self._link.local
        if coordinator is None:
            channel.refuse("this vault does not decide for its group at present")
            return
        kept = [key for key in (coordinator.safe, *coordinator.verdict().kept) if key is not None and in_memory]
        key = next((key for key in kept if step in (None, key.step)), None)
        step = step if key is None else key.step
        hold = _ReaderHold(coordinator=coordinator, step=step, key=key, heard_s=self._services.loop.attended_s)
        self._holds[channel] = hold
        self._apply()
        channel.send(messages.StepHeld(key, self._services.options.durable_directory))
        self._check(channel, hold)

    def renew(self, channel: VaultChannel) -> None:
        if channel in self._holds:
            self._holds[channel].heard_s = self._services.loop.attended_s

    def remove(self, channel: VaultChannel) -> None:
        if self._holds.pop(channel, None) is not None:
            self._apply()

    def give_way(self) -> None:
        """End the holds of keys in memory."""
        for channel, hold in list(self._holds.items()):
            if hold.key is not None:
                channel.refuse("the job needs this memory to save its newest step, for a drain or its end")

    def _apply(self) -> None:
        if self._link.local is not None:
            holds = [hold for hold in self._holds.values() if hold.coordinator is self._link.local]
            keys = frozenset(hold.key for hold in holds if hold.key is not None)
            self._link.local.hold(keys, frozenset(hold.step for hold in holds if hold.step is not None))
            self._link.send_verdict(self._link.local.verdict(), to=())

    def _check(self, channel: VaultChannel, hold: _ReaderHold) -> None:
        if self._holds.get(channel) is not hold:
            return
        if hold.coordinator is not self._link.local:
            channel.refuse("the workers have restarted")
        elif self._services.loop.attended_s - hold.heard_s > messages.HOLD_S:
            channel.refuse(f"the reader was silent for {messages.HOLD_S:g} s")
        else:
            self._services.loop.after(_CHECK_HOLD_S, lambda: self._check(channel, hold))
