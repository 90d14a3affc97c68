"""This vault's place in the group: it reports to the hub, or it is the hub itself.

Reports go to the hub, and verdicts come back (``watermark``). Each message is complete, so a lost connection or a new
hub costs only time. While the hub cannot be reached, no key becomes safe and no slot is granted. Training continues.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import msgspec

from lmres.gemini.protocol import messages
from lmres.gemini.protocol.certify import Certifier
from lmres.gemini.protocol.durable import FileOrders
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.protocol.messages import Assignment, Message
from lmres.gemini.protocol.watermark import GroupVerdict, Hub, VaultReport
from lmres.gemini.vault.replication.links import VaultLink
from lmres.gemini.vault.services import Services
from lmres.gemini.wire.channel import VaultChannel

_MAX_EARLY = 4096
_MAX_ANCHORS = 8
_ONE_BY_ONE = 32
"""The hub of a larger group collects reports for ``_COLLECT_S``. Else its work would grow with the group's square."""
_COLLECT_S = 0.02


class CoordinatorLink:
    """The hub, or the connection to it.

    ``on_verdict`` gets each new verdict, and whether the gate or an interval changed.
    """

    def __init__(self, services: Services, *, on_verdict: Callable[[GroupVerdict, bool], None]) -> None:
        self._services = services
        self._on_verdict = on_verdict
        self.verdict = GroupVerdict()
        self._generation = 0
        self._hub: Hub | None = None
        self._link: VaultLink | None = None
        self._listeners: dict[VaultChannel, str] = {}
        self._early: dict[str, tuple[messages.Report, VaultChannel]] = {}
        self._collected: list[tuple[Hub, VaultReport, VaultChannel | None]] = []
        self._reported: VaultReport | None = None
        self._sent_number = -1
        self._anchors: set[Key] = set()
        self._certifier: Certifier | None = None  # also kept while another vault is the hub
        self._world_size = 0
        self._ordered_s: float | None = None  # when files were last ordered, by any hub: restarts do not put them off

    @property
    def safe(self) -> Key | None:
        return self.verdict.safe

    @property
    def connected(self) -> bool:
        return self._hub is not None or (self._link is not None and self._link.up)

    def assign(self, assignment: Assignment, safe: Key | None, *, new: bool) -> None:
        options = self._services.options
        is_hub = assignment.hub is None or assignment.hub.node_id == options.node_id
        if self._ordered_s is None:
            self._ordered_s = time.monotonic()
        if new:
            self._generation = assignment.generation
            self.verdict = GroupVerdict(number=-1, safe=safe)
            self._reported, self._sent_number = None, -1
            self._hub = None
            self._listeners.clear()
            if assignment.world_size != self._world_size:
                self._world_size, self._certifier = assignment.world_size, None  # it knows ranks by their numbers
        if is_hub:
            self._disconnect()
            members = frozenset(assignment.members) or frozenset({options.node_id})
            if self._hub is None:
                certifier = None
                if options.compare != "off":
                    base = None if assignment.late or assignment.is_resized else safe  # no vault has digests of it
                    certifier = self._certifier = Certifier(
                        members=members,
                        origin=self._generation,
                        base=base,
                        certified=base in self._anchors,
                        late=assignment.late,
                        holds_back=options.compare == "hold",
                        before=self._certifier,
                    )
                self._hub = Hub(
                    members=members,
                    safe=safe,
                    durable_interval=options.durable_every,
                    keep=options.durable_keep,
                    keep_every=options.keep_every,
                    has_files=options.durable_directory is not None,
                    certifier=certifier,
                )
            self._hub.members = members
            if self._hub.certifier is not None:
                self._hub.certifier.members = members
            self._apply_early()
            return
        self._hub = None
        if self._link is None or self._link.peer != assignment.hub:
            self._disconnect()
            assert assignment.hub is not None
            self._link = VaultLink(
                self._services,
                assignment.hub,
                on_up=self._welcomed,
                on_down=lambda _: None,
                on_message=self._receive_verdict,
            )
        else:
            self._send_report()

    def report(self, report: VaultReport) -> None:
        """Send the report to the hub if it has changed."""
        if report != self._reported:
            self._reported = report
            self._send_report()

    def receive_report(self, channel: VaultChannel, message: messages.Report) -> None:
        """Handle the report of another vault. This vault is the hub, or will be soon."""
        node_id = message.report.node_id
        if message.generation == self._generation and self._hub is not None:
            fresh = channel not in self._listeners
            self._listeners[channel] = node_id
            self._collect(self._hub, message.report, channel if fresh else None)
        elif message.generation >= self._generation and len(self._early) < _MAX_EARLY:
            self._early[node_id] = (message, channel)

    @property
    def hub(self) -> Hub | None:
        """The hub of this generation, if it is in this vault."""
        return self._hub

    def hold(self, keys: frozenset[Key], steps: frozenset[int]) -> None:
        """Keep these keys in memory and these steps in files, in all vaults. This vault is the hub."""
        assert self._hub is not None
        self._hub.held, self._hub.held_steps = keys, steps
        self._send_verdict(self._hub.verdict(), to=())

    def forget(self, channel: VaultChannel) -> None:
        self._listeners.pop(channel, None)

    def leave_group(self) -> None:
        """Stop reporting and deciding, since this vault has no agent. The next assignment ends that."""
        self._disconnect()
        self._hub = None
        self._listeners.clear()

    # -- inside

    def _welcomed(self) -> None:
        """Start again with a hub that may be a new process: it counts its verdicts from 0 and has no reports yet."""
        self.verdict = replace(self.verdict, number=-1)
        self._send_report()

    def _disconnect(self) -> None:
        if self._link is not None:
            self._link.close()
            self._link = None

    def _apply_early(self) -> None:
        early, self._early = self._early, {}
        assert self._hub is not None
        for message, channel in early.values():
            if message.generation >= self._generation and not channel.closed:
                self.receive_report(channel, message)

    def _send_report(self) -> None:
        report = self._reported
        if report is None:
            return
        if self._hub is not None:
            self._collect(self._hub, report, None)
        elif self._link is not None:
            self._link.send(messages.Report(self._generation, report))

    def _collect(self, hub: Hub, report: VaultReport, fresh: VaultChannel | None) -> None:
        """Hand a report to the hub, now or soon. ``fresh``: its connection, if that has had no verdict yet."""
        self._collected.append((hub, report, fresh))
        if len(hub.members) <= _ONE_BY_ONE:
            self._judge()
        elif len(self._collected) == 1:
            self._services.loop.after(_COLLECT_S, self._judge)

    def _judge(self) -> None:
        collected, self._collected = [item for item in self._collected if item[0] is self._hub], []
        if self._hub is not None and collected:
            every_s = self._services.options.durable_every_s
            if every_s is not None and self._ordered_s is not None:
                self._hub.files.is_time = time.monotonic() - self._ordered_s >= every_s
            verdict = self._hub.report(*(report for _, report, _ in collected))
            self._send_verdict(verdict, to=[c for _, _, c in collected if c is not None and not c.closed])

    def _report_findings(self, certifier: Certifier) -> None:
        findings, certifier.findings = certifier.findings, []
        for finding in findings:
            step, origin = finding.key
            then = origin if finding.then is None else finding.then
            fields = {**msgspec.to_builtins(finding), "step": step, "origin": origin, "then": then}
            self._services.log(f"replicas differ: {fields}")
            self._services.emit("corruption", fields)
        coverage, certifier.coverage = certifier.coverage, []
        for covered in coverage:
            self._services.emit("covered", msgspec.to_builtins(covered))

    def _report_files(self, files: FileOrders) -> None:
        """Tell this vault's agent, for the whole group, that writes fail or work again."""
        news, files.news = files.news, []
        for item in news:
            newest = "no step is" if item.in_files is None else f"step {item.in_files.step} is"
            if item.problem:
                failed = f"checkpoints cannot be written ({item.node_id}: {item.problem})"
                reason = f"{failed}. Training goes on, {newest} complete in files, and each later checkpoint is tried"
                self._services.emit("problem", {"reason": reason})
            else:
                reason = (
                    f"checkpoints are written again: {newest} complete in {self._services.options.durable_directory}"
                )
                self._services.emit("files_back", {"reason": reason})

    def _send_verdict(self, verdict: GroupVerdict, to: Sequence[VaultChannel]) -> None:
        """Send a new verdict to all vaults. If it is not new, send it only to ``to``."""
        if self._hub is None or not self._hub.has_heard_all:
            return
        if self._hub.certifier is not None:
            self._report_findings(self._hub.certifier)
        self._report_files(self._hub.files)
        while self._hub.not_kept:
            self._services.emit("not_kept", {"step": self._hub.not_kept.pop(0)})
        is_new, self._sent_number = verdict.number != self._sent_number, verdict.number
        for channel in list(self._listeners) if is_new else to:
            channel.send(messages.Verdict(self._generation, self._hub.verdict_for(self._listeners.get(channel, ""))))
        if is_new:
            self._apply(self._hub.verdict_for(self._services.options.node_id))

    def _receive_verdict(self, message: Message) -> None:
        if isinstance(message, messages.Verdict) and message.generation == self._generation:
            self._apply(message.verdict)

    def _apply(self, verdict: GroupVerdict) -> None:
        if verdict.number <= self.verdict.number:
            return
        moved = _pace_of(verdict) != _pace_of(self.verdict)
        if verdict.persist and verdict.persist != self.verdict.persist:
            self._ordered_s = time.monotonic()
        self.verdict = verdict
        if verdict.anchor is not None:
            self._anchors = {*sorted(self._anchors)[-_MAX_ANCHORS:], verdict.anchor}
        self._on_verdict(verdict, moved)


def _pace_of(verdict: GroupVerdict) -> tuple[int, int, int, int]:
    return verdict.gate, verdict.soon, verdict.interval, verdict.replay_interval


def whole_keys(by_rank: Sequence[tuple[int, dict[Key, bool]]]) -> tuple[frozenset[Key], frozenset[Key], int]:
    """Return the keys that a vault has whole, the keys it has seen, and its floor (``watermark.VaultReport``).

    ``by_rank``: for each local rank the last step it sealed, and its keys of this generation. The value of a key is
    True if all required copies exist, and False if some are still missing.
    """
    seen = frozenset(key for _, keys in by_rank for key in keys)
    whole = frozenset(key for key in seen if all(keys.get(key, False) for _, keys in by_rank))
    newest = max((last for last, _ in by_rank), default=-1)
    open_steps = [key.step for key in seen - whole if all(key in keys or last < key.step for last, keys in by_rank)]
    return whole, seen, min([*open_steps, newest + 1]) - 1
