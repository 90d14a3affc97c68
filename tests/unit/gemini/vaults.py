"""Model vaults that follow the rules of ``lmres.gemini.protocol.coordinator``, and a network that the test controls.

Each vault has local ranks, and holds copies for another vault. Each rank has two buffers in both places, or four if
keys are kept for replay.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from lmres.gemini.protocol.certify import Certifier, ReplayResult, StateDigest
from lmres.gemini.protocol.coordinator import Coordinator, GroupVerdict, VaultReport
from lmres.gemini.protocol.inventory import SnapshotKey

GENERATION = 2
PARTS = 3
REPLAY_EVERY = 2


@dataclass
class Message:
    to: str
    kind: str
    body: Any
    due: int = 0


@dataclass
class Buffers:
    keys: list[SnapshotKey | None]

    def put(self, key: SnapshotKey, verdict: GroupVerdict) -> bool:
        if key in self.keys:
            return True
        for i, held in enumerate(self.keys):
            if verdict.is_reusable(held):
                self.keys[i] = key
                return True
        return False


@dataclass
class Vault:
    name: str
    ranks: int
    peer: str | None
    send: Callable[[Message], None]
    verdict: GroupVerdict
    interval: int = 1
    first_rank: int | None = None
    """Set if replicas are compared and replay is on."""
    step: list[int] = field(default_factory=list)
    slots: list[Buffers] = field(default_factory=list)
    replicas: dict[tuple[str, int], Buffers] = field(default_factory=dict)
    held: set[tuple[int, SnapshotKey]] = field(default_factory=set)
    waiting: dict[tuple[str, int, SnapshotKey], None] = field(default_factory=dict)
    told: VaultReport | None = None
    persisted: list[SnapshotKey] = field(default_factory=list)

    def __post_init__(self) -> None:
        start = self.verdict.safe
        first = start.step if start is not None else 0
        self.step = [first] * self.ranks
        self.slots = [self._buffers(start) for _ in range(self.ranks)]
        self.held = {(r, start) for r in range(self.ranks)} if start is not None else set()

    def _buffers(self, start: SnapshotKey | None = None) -> Buffers:
        return Buffers([start, None] if self.first_rank is None else [start, None, None, None])

    def advance(self, rank: int) -> None:
        """Make one optimizer step of a rank, with or without a capture."""
        self.step[rank] += 1
        step = self.step[rank]
        key = SnapshotKey(step, GENERATION)
        if (
            step % self.interval == 0
            and step >= self.verdict.steps.not_before
            and self.slots[rank].put(key, self.verdict)
        ):
            self._offer(rank, key)
        self.report()

    def _offer(self, rank: int, key: SnapshotKey) -> None:
        if self.peer is not None:
            self.send(Message(self.peer, "manifest", (self.name, rank, key)))

    def complete(self) -> set[SnapshotKey]:
        sealed = set.intersection(*({k for k in s.keys if k is not None} for s in self.slots))
        return {k for k in sealed if self.peer is None or all((r, k) in self.held for r in range(self.ranks))}

    def report(self) -> None:
        seen = {k for s in self.slots for k in s.keys if k is not None}
        sealed = [k for k in seen if all(k in s.keys for s in self.slots)]
        complete = self.complete()
        pending = [k.step - 1 for k in sealed if k not in complete and not self.verdict.is_reusable(k)]
        settled_step = min([*self.step, *pending])
        body = VaultReport(
            node_id=self.name,
            complete=frozenset(complete),
            seen=frozenset(seen),
            settled_step=settled_step,
            durable=frozenset(self.persisted),
            **self._compared(),
        )
        if body != self.told:
            self.told = body
            self.send(Message("coordinator", "report", body))

    def _compared(self) -> dict[str, Any]:
        if self.first_rank is None:
            return {}
        prints: dict[SnapshotKey, dict[int, StateDigest]] = {}
        replays = []
        for i, buffers in enumerate(self.slots):
            rank = self.first_rank + i
            for key in buffers.keys:
                if key is not None and (self.verdict.safe is None or key >= self.verdict.safe):
                    prints.setdefault(key, {})[rank] = StateDigest(layout="l", digest=str(key))
            step = self.step[i] // REPLAY_EVERY * REPLAY_EVERY
            part = self.step[i] // REPLAY_EVERY % PARTS
            replays.append(
                (rank, ReplayResult(step=step, part=part, parts=PARTS, what=f"part {part}", digest=str(step)))
            )
        ranks = tuple(range(self.first_rank, self.first_rank + self.ranks))
        return {"ranks": ranks, "prints": prints, "replays": tuple(replays), "room": True}

    def take(self, message: Message) -> None:
        match message.kind:
            case "verdict":
                if message.body.number > self.verdict.number:
                    self._learn(message.body)
            case "manifest":
                self.waiting[message.body] = None
                self._hold()
            case "held":
                self.held.add(message.body)
                self.report()

    def _learn(self, verdict: GroupVerdict) -> None:
        self.verdict = verdict
        for key in verdict.persist:
            if key not in self.persisted:
                assert key in self.complete(), f"{self.name} heard too late that it should persist {key}"
                self.persisted.append(key)
        self.held = {(r, k) for r, k in self.held if not verdict.is_reusable(k)}
        self._hold()
        self.report()

    def _hold(self) -> None:
        for owner, rank, key in list(self.waiting):
            buffers = self.replicas.setdefault((owner, rank), self._buffers())
            if self.verdict.is_reusable(key):
                del self.waiting[owner, rank, key]
            elif buffers.put(key, self.verdict):
                del self.waiting[owner, rank, key]
                self.send(Message(owner, "held", (rank, key)))


@dataclass
class Group:
    """A group of vaults and its coordinator. ``bag``: messages that are not delivered yet."""

    vaults: dict[str, Vault]
    coordinator: Coordinator
    bag: list[Message]
    now: int = 0
    safes: list[SnapshotKey] = field(default_factory=list)
    anchors: list[SnapshotKey] = field(default_factory=list)
    gone: set[SnapshotKey] = field(default_factory=set)

    @staticmethod
    def of(
        *, count: int, ranks: int, replicated: bool, interval: int = 1, anchors: bool = False, **coordinator: Any
    ) -> Group:
        names = [f"v{i}" for i in range(count)]
        bag: list[Message] = []
        start = coordinator.get("safe")
        vaults = {
            n: Vault(
                name=n,
                ranks=ranks,
                peer=names[(i + 1) % count] if replicated and count > 1 else None,
                send=bag.append,
                verdict=GroupVerdict(safe=start),
                interval=interval,
                first_rank=i * ranks if anchors else None,
            )
            for i, n in enumerate(names)
        }
        for vault in vaults.values():
            if start is not None and vault.peer is not None:
                for rank in range(ranks):
                    vaults[vault.peer].replicas[vault.name, rank] = vault._buffers(start)
        made = Coordinator(members=frozenset(names), **coordinator)
        if anchors:
            made.certifier = Certifier(members=made.members, origin=GENERATION, base=start)
        return Group(vaults=vaults, coordinator=made, bag=bag)

    def may_step(self, name: str, rank: int) -> bool:
        """Return whether this rank may step. Ranks train together, so no rank is more than a step ahead."""
        slowest = min(s for v in self.vaults.values() for s in v.step)
        return self.vaults[name].step[rank] <= slowest

    def deliver(self, message: Message) -> None:
        if message.to != "coordinator":
            self.vaults[message.to].take(message)
            return
        before = self.coordinator.verdict().number
        verdict = self.coordinator.add_reports(message.body)
        if verdict.number == before:
            return
        if verdict.safe is not None and (not self.safes or self.safes[-1] != verdict.safe):
            self.safes.append(verdict.safe)
        if verdict.anchor is not None and verdict.anchor not in self.anchors:
            self.anchors.append(verdict.anchor)
        self.gone |= set(verdict.aborted)
        for name in self.vaults:
            self.bag.append(Message(name, "verdict", verdict))

    def check(self) -> None:
        assert self.safes == sorted(set(self.safes)), "the safe key went back"
        assert not self.gone & set(self.safes), "a dead key was called safe"
        assert self.anchors == sorted(self.anchors), "the anchor went back"
        safe = self.coordinator.safe
        for key in {*self.coordinator.verdict().kept, *([safe] if safe is not None else ())}:
            self._check_whole(key)

    def _check_whole(self, key: SnapshotKey) -> None:
        for vault in self.vaults.values():
            assert all(key in s.keys for s in vault.slots), f"{vault.name} no longer holds {key}"
            if vault.peer is not None:
                peer = self.vaults[vault.peer]
                for rank in range(vault.ranks):
                    assert key in peer.replicas[vault.name, rank].keys, f"{peer.name} dropped its copy of {key}"

    def settle(self) -> None:
        """Deliver all messages in the order in which they were sent."""
        for _ in range(10_000):
            if not self.bag:
                return
            self.deliver(self.bag.pop(0))
            self.check()
        raise AssertionError("the vaults never stop sending messages")

    def run(self, *, ticks: int, delay: Callable[[Message], int]) -> None:
        """Make one step of all ranks in each tick. ``delay``: the ticks that a message takes."""
        sent: list[Message] = []
        for self.now in range(ticks):
            for vault in self.vaults.values():
                for rank in range(vault.ranks):
                    vault.advance(rank)
            self._route(sent, delay)
            while due := [m for m in sent if m.due <= self.now]:
                for message in due:
                    sent.remove(message)
                    self.deliver(message)
                self._route(sent, delay)
            self.check()

    def _route(self, sent: list[Message], delay: Callable[[Message], int]) -> None:
        for message in self.bag:
            message.due = self.now + delay(message)
        sent += self.bag
        self.bag.clear()
