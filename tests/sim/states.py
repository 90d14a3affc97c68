"""The vaults of a simulated run: which snapshots are where. Played after the rules of ``lmres/gemini/README.md``.

The coordinator, its verdicts and the placement are the shipped ones. A vault belongs to a node on a host: it outlives
its agent and is found again by the next agent there, unless the host crashes or the vault itself is killed. What it
says over the network takes its time, and is lost when it, or the other, is gone.
"""

from __future__ import annotations

import hashlib
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from lmres.gemini.files import layout
from lmres.gemini.protocol.certify import Certifier, CheckHistory, ReplayResult
from lmres.gemini.protocol.coordinator import Coordinator, GroupVerdict, VaultReport
from lmres.gemini.protocol.durable import WriteStatus
from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    SnapshotInfo,
    SnapshotInventory,
    SnapshotKey,
    StatePart,
    donor_rank,
    encode_topology,
)
from lmres.gemini.protocol.placement import PlacedHost, place_copies
from lmres.gemini.protocol.retention import Retention
from lmres.rendezvous.protocol.control_cycle import SaveStep
from lmres.rendezvous.protocol.copy_holders import planned_holders
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.rendezvous.protocol.records import SaveResult
from tests.sim.disk import RUN, removed_by

if TYPE_CHECKING:
    from tests.sim.process import Process
    from tests.sim.world import World

REPLICAS = 2
KEEP = 2
PARTS = 10
"""In the seeds with replay, a replay pass lasts longer than ``KEEP`` checkpoints."""


@dataclass(slots=True)
class Snapshot:
    key: SnapshotKey
    has: tuple[str, ...] = PART_NAMES
    corrupt: bool = False


@dataclass(slots=True, eq=False)
class Vault:
    """``buffers``: two for each rank, the own one or one held for another. ``held``: by whom what of ours is held."""

    states: States
    name: str
    run_number: int = 0
    alive: bool = True
    frozen: bool = False
    ever: bool = False
    origin: int = 0
    rank: int | None = None
    peers: tuple[Vault, ...] = ()
    coordinator_at: Vault | None = None
    coordinator: Coordinator | None = None
    members: dict[str, Vault] = field(default_factory=dict)
    verdict: GroupVerdict = field(default_factory=GroupVerdict)
    passed: int = -1
    forced: int = -1
    buffers: dict[int, list[Snapshot | None]] = field(default_factory=dict)
    held: set[tuple[str, SnapshotKey]] = field(default_factory=set)
    waiting: dict[tuple[int, SnapshotKey], Vault] = field(default_factory=dict)
    persisted: set[SnapshotKey] = field(default_factory=set)
    deleted: set[SnapshotKey] = field(default_factory=set)
    certifier: Certifier | None = None

    def snapshots(self) -> Iterable[tuple[int, Snapshot]]:
        return ((r, i) for r, pair in sorted(self.buffers.items()) for i in pair if i is not None)

    def find(self, rank: int, key: SnapshotKey) -> Snapshot | None:
        return next((i for r, i in self.snapshots() if r == rank and i.key == key), None)

    def send(self, to: Vault, action: Callable[[], None]) -> None:
        """Who does not know of the generation yet hears of it later; who has gone on does not care."""
        origin = self.origin

        def arrive() -> None:
            if not to.alive or not self.alive or self.origin != origin:
                return
            if to.origin == origin:
                action()
            elif to.origin < origin:
                self.states.world.after(100, arrive)

        self.states.world.after(self.states.delay_ms(), arrive)

    # -- a generation -------------------------------------------------------------------------------------------------

    def begin(self, plan: Plan) -> None:
        """Known snapshots that are newer than the restored one are of no use any more."""
        self.states.note(plan)
        start = SnapshotKey(plan.recovery_step, plan.recovery_origin) if plan.recovery_step else None
        self.origin, self.frozen, self.rank, self.coordinator, self.coordinator_at = (
            plan.origin,
            False,
            None,
            None,
            None,
        )
        self.verdict, self.passed, self.peers = GroupVerdict(safe=start), plan.recovery_step, ()
        self.persisted = {k for k in self.persisted if self.states.is_kin(k.origin, plan.origin)}
        self.forced = -1
        self.held.clear()
        self.waiting.clear()
        for pair in self.buffers.values():
            pair[:] = [i if i is not None and start is not None and i.key <= start else None for i in pair]

    def assign(self, plan: Plan, rank: int, by_node: dict[str, Vault]) -> None:
        self.rank, self.ever = rank, self.ever or plan.recovery_step > 0
        domain = self.states.world.racks.domain
        active = [PlacedHost(node_id=n.node_id, domain=domain(n.node_id)) for n in plan.active]
        spare = [PlacedHost(node_id=n, domain=domain(n)) for n in plan.standby]
        partners = place_copies(active, REPLICAS, spare, previous=planned_holders(plan))[plan.active[rank].node_id]
        self.peers = tuple(by_node[n] for n in partners if n in by_node)
        self.coordinator_at = by_node.get(plan.active[0].node_id)
        if self.states.replays:
            self.persisted = self.states.listed(plan, rank)
        if rank == 0:
            members = {n.node_id: by_node[n.node_id] for n in plan.active if n.node_id in by_node}
            self.members = members
            self.coordinator = Coordinator(
                members=frozenset(n.node_id for n in plan.active),
                safe=self.verdict.safe,
                durable_interval=self.states.durable_interval,
                retention=Retention(newest=KEEP),
            )
            if self.states.replays:
                self.coordinator.certifier = self.certifier = Certifier(
                    members=self.coordinator.members,
                    origin=plan.origin,
                    base=self.verdict.safe,
                    anchors_in_files=True,
                    history=self.certifier.export_history() if self.certifier else CheckHistory(),
                )

    # -- capturing ----------------------------------------------------------------------------------------------------

    def capture(self, step: int) -> None:
        """A step is done: captured if there is room, else skipped."""
        assert self.rank is not None
        key = SnapshotKey(step, self.origin)
        self.passed = max(self.passed, step)
        if (
            self.alive
            and not self.frozen
            and step >= self.verdict.steps.not_before
            and self._put(self.rank, Snapshot(key))
        ):
            self._offer(key)
        self.report()

    def save(self, step: int) -> bool:
        """Force this step: True once the coordinator has accepted it and it is there."""
        assert self.rank is not None
        key = SnapshotKey(step, self.origin)
        if self.forced != step and not self.frozen:
            self.forced = step
            self.report()
        if self.verdict.accepted_step < step:
            return False
        if self.find(self.rank, key) is None:
            if not self.alive or self.frozen or not self._put(self.rank, Snapshot(key)):
                return False
            self.passed = max(self.passed, step)
            self._offer(key)
            self.report()
        return True

    def _offer(self, key: SnapshotKey) -> None:
        for peer in self.peers:
            self.send(peer, lambda p=peer: p.offered(self, key))  # type: ignore[misc]

    def _reopen(self, step: int) -> None:
        """The coordinator has accepted this step, so it is not settled, and its copies are offered again."""
        key = SnapshotKey(step, self.origin)
        if self.rank is not None and self.find(self.rank, key) is not None:
            self.held = {(by, held) for by, held in self.held if held != key}
            self._offer(key)
        else:
            self.passed = min(self.passed, step - 1)

    def _put(self, rank: int, snapshot: Snapshot) -> bool:
        pair = self.buffers.setdefault(rank, [None, None])
        for i, old in enumerate(pair):
            if old is None or self.verdict.is_reusable(old.key):
                pair[i] = snapshot
                return True
        return False

    def offered(self, owner: Vault, key: SnapshotKey) -> None:
        if owner.rank is not None:
            self.waiting[owner.rank, key] = owner
            self.hold()

    def hold(self) -> None:
        for (rank, key), owner in sorted(self.waiting.items(), key=lambda item: item[0]):
            if self.frozen or not owner.alive or owner.find(rank, key) is None or self.verdict.is_reusable(key):
                del self.waiting[rank, key]
                continue
            twin = self.states.ddp and self.rank is not None and self.find(self.rank, key) is not None
            if self.find(rank, key) or self._put(rank, Snapshot(key, has=("own",) if twin else PART_NAMES)):
                del self.waiting[rank, key]
                self.send(owner, lambda o=owner, k=key: o.confirmed(self.name, k))  # type: ignore[misc]

    def confirmed(self, by: str, key: SnapshotKey) -> None:
        self.held.add((by, key))
        self.report()

    # -- the coordinator ----------------------------------------------------------------------------------------------

    def report(self) -> None:
        if self.rank is None or self.coordinator_at is None or not self.alive:
            return
        seen = frozenset(i.key for r, i in self.snapshots() if r == self.rank)
        whole = frozenset(k for k in seen if all((p.name, k) in self.held for p in self.peers if p.alive))
        unsettled = seen - whole if self.states.may_stall else seen - whole - {self.verdict.safe}
        pending = [k.step - 1 for k in unsettled if not self.verdict.is_reusable(k)]
        report = VaultReport(
            node_id=self.name,
            complete=whole,
            seen=seen,
            settled_step=min([self.passed, *pending]),
            durable=frozenset(self.persisted),
            forced_step=self.forced,
            accepted_step=self.verdict.accepted_step,
        )
        if self.states.replays:
            certified = max(self.persisted & self.states.certified, default=None)
            writing = WriteStatus(shared={key: {} for key in whole}, certified=certified)
            report = replace(report, ranks=(self.rank,), replays=self._replays(self.rank), writing=writing)
        coordinator_at = self.coordinator_at
        self.send(coordinator_at, lambda: coordinator_at.judge(report))

    def _replays(self, rank: int) -> tuple[tuple[int, ReplayResult], ...]:
        """Each step replays one part, and all agree. ``faults.corruption`` plays the findings."""
        step, part = self.passed, self.passed % PARTS
        replayed = ReplayResult(step=step, part=part, parts=PARTS, what=f"part {part}", digest="", is_generated=True)
        return ((rank, replayed),)

    def judge(self, report: VaultReport) -> None:
        if self.coordinator is None:
            return
        before = self.coordinator.verdict()
        verdict = self.coordinator.add_reports(report)
        if verdict.number == before.number:
            return
        if verdict.safe != before.safe and verdict.safe is not None:
            self.states.safe(verdict.safe, self.members)
        for vault in self.members.values():
            self.send(vault, lambda v=vault: v.learn(verdict))  # type: ignore[misc]
        for peer in {p for v in self.members.values() for p in v.peers} - set(self.members.values()):
            self.send(peer, lambda p=peer: p.learn(verdict))  # type: ignore[misc]

    def learn(self, verdict: GroupVerdict) -> None:
        if verdict.number <= self.verdict.number:
            return
        if self.verdict.accepted_step < verdict.accepted_step > (verdict.safe.step if verdict.safe else -1):
            self._reopen(verdict.accepted_step)
        self.verdict, self.ever = verdict, self.ever or verdict.safe is not None
        for key in () if self.frozen else verdict.persist:
            if self.rank is not None and key not in self.persisted and self.find(self.rank, key) is not None:
                self.persisted.add(key)
                self.states.files.setdefault(key, set()).add(self.rank)
        if self.rank == 0 and verdict.anchor is not None and self.origin == max(self.states.sizes):
            self.states.certified.add(verdict.anchor)
        if self.rank == 0 and set(verdict.delete) - self.deleted:
            self.deleted = set(verdict.delete)
            self.persisted -= self.deleted
            self.states.prune(self.origin, self.persisted | set(verdict.kept_files))
        self.hold()
        self.report()


@dataclass(slots=True)
class States:
    """All vaults and files of the world. ``lost_at_ms``: when which vault lost its memory. ``sizes``: how many ranks
    captured as this origin. ``histories``: the origin of the start from which it descends. ``aside``: steps in files
    that are set aside. ``certified``: those that replay has certified, and that the run has not gone back from."""

    world: World
    on: bool
    ddp: bool
    durable_interval: int | None
    chance: random.Random
    vaults: dict[tuple[str, str], Vault] = field(default_factory=dict)
    files: dict[SnapshotKey, set[int]] = field(default_factory=dict)
    lost_at_ms: dict[str, int] = field(default_factory=dict)
    corrupted: set[SnapshotKey] = field(default_factory=set)
    sizes: dict[int, int] = field(default_factory=dict)
    histories: dict[int, int] = field(default_factory=dict)
    aside: set[SnapshotKey] = field(default_factory=set)
    certified: set[SnapshotKey] = field(default_factory=set)
    disk: random.Random = field(default_factory=random.Random)
    newest_safe: tuple[SnapshotKey, dict[int, tuple[Vault, ...]]] | None = None
    may_stall: bool = True
    """Whether snapshots may stop becoming safe after a restore, which leaves the replicas' newest states far apart."""

    @staticmethod
    def of(world: World) -> States:
        chance = random.Random(f"states of {world.seed}")
        on = chance.random() < 0.5 and world.scenario.theme != "large"  # there more are killed than two copies survive
        on = on or world.scenario.theme in ("resizing", "replay", "updates")
        interval = 3 if world.scenario.theme == "replay" else chance.choice((None, None, 10, 25))
        disk = random.Random(f"disk of {world.seed}")
        return States(
            world=world, on=on, ddp=chance.random() < 0.5, durable_interval=interval, chance=chance, disk=disk
        )

    @property
    def replays(self) -> bool:
        return self.world.scenario.theme == "replay"

    def trusted_by_replay(self) -> SnapshotKey | None:
        """Let the newest coordinator find that two ranks differ in a part. Return the key that it trusts."""
        certifiers = (vault.certifier for vault in self.vaults.values() if vault.certifier is not None)
        if (certifier := max(certifiers, key=lambda each: each.origin, default=None)) is None:
            return None
        wrong = ReplayResult(step=0, part=self.chance.randrange(PARTS), parts=PARTS, what="a part", digest="")
        key = SnapshotKey(self.world.program.step, certifier.origin)
        certifier.replays._on_mismatch(key, {0: "one digest", 1: "another"}, wrong)
        return certifier.group.findings[0].trusted

    def listed(self, plan: Plan, rank: int) -> set[SnapshotKey]:
        """The steps in files that count for this rank, as in ``CheckpointCatalog``."""
        start = SnapshotKey(plan.recovery_step, plan.recovery_origin)
        past = {key for key in self.files if key <= start and not any(doubt.covers(key) for doubt in plan.doubts)}
        past = {key for key in past if self.is_kin(key.origin, plan.origin)}
        if plan.origin == max(self.sizes):
            self.certified = {key for key in self.certified if key in past or key.origin == plan.origin}
        counts = {key: self.sizes[key.origin] for key in past}
        return {k for k, n in counts.items() if self.files[k] >= ({rank} if n == len(plan.active) else {*range(n)})}

    @property
    def checkpointing(self) -> Checkpointing:
        return Checkpointing(enabled=self.on, directory="/files" if self.on and self.durable_interval else None)

    def delay_ms(self) -> int:
        return self.chance.choice((1, 5, 5, 20, 20, 60, 400))

    def vault(self, process: Process) -> Vault:
        """The vault of this agent: the one that is there, or a new one. Memory of another run is dropped."""
        place = (process.host.name, process.node_id)
        vault = self.vaults.get(place)
        if vault is None or not vault.alive:
            ever = process.round_run in process.ever
            vault = self.vaults[place] = Vault(states=self, name=process.node_id, ever=ever)
            vault.run_number = process.round_run
        if vault.run_number != process.round_run:
            self.lose(vault)
            return self.vault(process)
        return vault

    def lose(self, vault: Vault) -> None:
        if vault.alive:
            vault.alive = False
            self.lost_at_ms[vault.name] = self.world.now_ms

    def note(self, plan: Plan) -> None:
        self.sizes[plan.origin] = len(plan.active)
        self.histories[plan.origin] = self.histories[plan.recovery_origin] if plan.recovery_step else plan.origin

    def is_kin(self, origin: int, other: int) -> bool:
        return self.histories[origin] == self.histories[other]

    def age(self, key: SnapshotKey) -> tuple[int, SnapshotKey]:
        """Orders states from old to new: a later history comes after an earlier one, whatever its steps."""
        return self.histories.get(key.origin, 0), key

    def prune(self, origin: int, keep: set[SnapshotKey]) -> None:
        self._remove(origin, lambda directory: layout.prune(directory, RUN, keep, history=self.histories[origin]))
        self.world.oracle.pruned_files(origin)

    def _remove(self, origin: int, remove: Callable[[str], layout.Pruned]) -> None:
        files = [self._copy(r, k, PART_NAMES, "durable") for k, ranks in self.files.items() for r in ranks]
        for key in removed_by(remove, files, self.aside):
            self.world.oracle.removes(key, origin)
            del self.files[key]

    def safe(self, key: SnapshotKey, members: dict[str, Vault]) -> None:
        self.world.log(f"{key} is safe")
        holders = {v.rank: (v, *v.peers) for v in members.values() if v.rank is not None}
        self.newest_safe = (key, holders)

    # -- what an agent does with its vault ----------------------------------------------------------------------------

    def save(self, process: Process, order: SaveStep | None) -> None:
        """Images go to files before the host does, or wait for copies elsewhere. A disk may be slow, or full."""
        if order is None or order == process.saving:
            return
        process.saving = order
        key, vault = SnapshotKey(order.step, order.origin), self.vault(process)
        delay_ms = self.disk.choice((20, 200, 200, 2_000, 15_000))

        def written() -> None:
            there = self.files.get(key, set())
            left = [r for r in order.ranks if r not in there]
            missing = [r for r in left if vault.find(r, key) is None]
            full = self.disk.random() < 0.1
            problem = "the disk is full" if full and left else ""  # what is in files is not written again
            if missing or (left and not vault.alive):
                problem = f"{key} of rank {missing} is not here"
            if self.durable_interval is not None:
                snapshot = self._copy(0, key, PART_NAMES, "durable")
                if any(k > key for k in self.files):
                    self._remove(key.origin, lambda directory: layout.discard_after(directory, RUN, snapshot))
                    self.certified &= self.files.keys()
                if not problem:
                    self.files.setdefault(key, set()).update(order.ranks)
            self.world.log(f"{process.name} has saved {key} of ranks {order.ranks}: {problem or 'well'}")
            process.saved = SaveResult(
                generation=0, node_id="", incarnation="", step=order.step, origin=order.origin, problem=problem
            )
            process.wake(1)

        process.later(delay_ms, written)

    def follow(self, process: Process, plan: Plan) -> None:
        """A new plan is known here; it may know more of it than the vaults of others do."""
        vault = self.vault(process)
        if vault.origin < plan.origin:
            if plan.set_aside is not None and self.durable_interval is not None:
                self._set_aside(vault, SnapshotKey(*plan.set_aside))
            vault.begin(plan)

    def _set_aside(self, vault: Vault, key: SnapshotKey) -> None:
        ranks = {rank for rank, snapshot in vault.snapshots() if snapshot.key == key}
        if ranks or key in self.files:
            self.files.setdefault(key, set()).update(ranks)
            self.aside.add(key)

    def assign(self, process: Process, plan: Plan, slot: int) -> None:
        by_node = {}
        for other in self.world.living():
            if other.agent.cache.registered and other.round_run == process.round_run:
                by_node[other.node_id] = self.vault(other)
        self.vault(process).assign(plan, slot, by_node)

    def prepare(self, process: Process, plan: Plan, slot: int) -> str:
        """Puts the chosen snapshot in place. Says what is missing, if anything."""
        vault = self.vault(process)
        if not plan.recovery_step:
            return ""
        key = SnapshotKey(plan.recovery_step, plan.recovery_origin)
        near = [self.vault(p) for p in self.world.living() if p.round_run == process.round_run]
        size = self.sizes[key.origin]
        ranks = [slot] if size == len(plan.active) else range(size)  # a new shard may have rows of any old one
        needed = {part for rank in ranks for part in part_names(rank, key, ddp=self.ddp)}
        missing = sorted(needed - self.parts(near, intact=True))
        if missing:
            return f"{key} can not be restored for rank {slot}: nobody has {', '.join(n for n, _ in missing)}"
        pair = vault.buffers.setdefault(donor_rank(slot, size), [None, None])
        there = next((i for i, old in enumerate(pair) if old is not None and old.key == key), None)
        free = there if there is not None else next((i for i, old in enumerate(pair) if old is None), 0)
        pair[free] = Snapshot(key)
        return ""

    def holdings(self, process: Process, generation: int, problem: str, *, lists_all: bool = True) -> SnapshotInventory:
        vault = self.vault(process)
        if vault.ever or self.files:
            process.ever.add(process.round_run)
        copies = [self._copy(r, i.key, i.has, "memory") for r, i in vault.snapshots()]
        files = [
            (r, k) for k, ranks in sorted(self.files.items()) for r in sorted(ranks) if lists_all or r == vault.rank
        ]
        copies += [self._copy(r, k, PART_NAMES, "durable") for r, k in files]
        return SnapshotInventory(
            node_id=process.node_id,
            incarnation=process.agent.me.incarnation,
            generation=generation,
            address=f"vault-{process.node_id}",
            port=1,
            copies=tuple(copies),
            problem=problem,
            ever=process.round_run in process.ever,
            is_partial=not lists_all and self.durable_interval is not None,
        )

    def _copy(self, rank: int, key: SnapshotKey, has: tuple[str, ...], place: str) -> SnapshotInfo:
        digests = {n: StatePart(digest=d, length=10) for n, d in part_names(rank, key, ddp=self.ddp)}
        return SnapshotInfo(
            rank=rank,
            step=key.step,
            origin=key.origin,
            has=has,
            place=place,  # type: ignore[arg-type]
            finite=True,
            trust="unverified",
            topology=encode_topology(nodes=self.sizes[key.origin], local_world_size=1),
            history=self.histories[key.origin],
            **digests,
        )

    # -- the truth ----------------------------------------------------------------------------------------------------

    def parts(self, vaults: Iterable[Vault], *, intact: bool = False) -> set[tuple[str, str]]:
        """All that these vaults and the files have."""
        found = {p for k, ranks in self.files.items() for r in ranks for p in part_names(r, k, ddp=self.ddp)}
        for vault in vaults:
            for rank, snapshot in vault.snapshots() if vault.alive else ():
                if not (intact and snapshot.corrupt):
                    found |= {p for p in part_names(rank, snapshot.key, ddp=self.ddp) if p[0] in snapshot.has}
        return found

    def is_whole(self, key: SnapshotKey, plan: Plan, vaults: Iterable[Vault]) -> bool:
        """Whether all ranks that have captured the key have their parts there, and this plan's group may take it."""
        parts, ranks = self.parts(vaults), self.sizes[key.origin]
        fits = ranks == len(plan.active) or (self.world.scenario.quorum is None and not plan.reshard_refused)
        return fits and all(part_names(r, key, ddp=self.ddp) <= parts for r in range(ranks))

    def keys(self, vaults: Iterable[Vault]) -> set[SnapshotKey]:
        return set(self.files) | {i.key for v in vaults if v.alive for _, i in v.snapshots()}


def part_names(rank: int, key: SnapshotKey, *, ddp: bool) -> set[tuple[str, str]]:
    """Name and digest of each part of a snapshot."""
    return {(n, _digest(n, key, None if ddp and n == "shared" else rank)) for n in PART_NAMES}


def _digest(name: str, key: SnapshotKey, rank: int | None) -> str:
    return hashlib.md5(f"{name} {key.step}/{key.origin} {rank}".encode()).hexdigest()
