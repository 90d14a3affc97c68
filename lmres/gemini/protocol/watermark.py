"""The hub: decides which step the whole group can restore, and which memory may be overwritten.

One vault of the group is the hub. Every vault reports to it which snapshots it has. The hub answers all of them with
the same verdict. Reports only add facts, and each verdict is complete, so both may be late, lost, repeated or out of
order.

- A *key* is a captured step (``inventory.Key``).
- A key is *whole* in a vault if it is sealed for all ranks of the vault, and all vaults that must hold copies have
  them.
- A key is *safe* if it is whole in every vault. The newest safe key never goes back to an older one.
- A key is *dead* if some vault will never have it. That is final, unless the workers insist on its step.
- A buffer may be overwritten only if ``GroupVerdict.reusable`` allows it. So every vault always has the newest safe
  key. This holds for copies of other nodes' snapshots too, so each of them needs two buffers. A vault that dropped its
  copy of the safe key for a newer one would lose both if the owner failed before the newer key was safe.

*The gate.* Each vault has one spare buffer. If vaults capture different steps, all these keys are dead. If the vaults
then hear of it at different steps, the next keys are dead too, and a fast training would never be protected. So the hub
names a step in the near future, the gate, and no vault captures before it. The distance to the gate doubles each
time this fails and shrinks after successes. There is no gate while captures succeed.

*Insisting.* Some steps must be captured, such as the last one. All workers wait there, and their vaults report it. The
hub then *opens* that step: it takes back the gate, and the floors that the gate had raised. Workers capture the step
only after that verdict, so no older verdict can call it dead.

If ranks are replicas of each other, their snapshots are compared before the key becomes safe (``certify``).
The rules for files are in ``durable``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from lmres.gemini.protocol.certify import Certifier, Replayed, StateDigest
from lmres.gemini.protocol.durable import FileOrders, Sharing, Writing, is_due, is_lasting
from lmres.gemini.protocol.inventory import Key

MAX_MARGIN = 4096
_FREE_MISSES = 2
"""One skipped capture makes two keys die: the one that this vault missed, and the one that the others miss then."""
_SUCCESSES = 8
"""After this many safe keys in a row the distance to the gate is halved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultReport:
    """What one vault has, in this generation.

    - ``whole``: keys that are sealed for all ranks of the vault, with all required copies on other vaults.
    - ``seen``: keys of which the vault has at least one sealed snapshot.
    - ``floor``: a step. Keys of this generation up to this step that are not in ``whole`` will never be whole. A key
      that still waits for its copies keeps the floor below it.
    - ``durable``: keys whose files are complete for all ranks of the vault, without those that are set aside.
    - ``prints``: of the snapshots of its ``ranks`` that are not older than the safe key.
    - ``digested``: keys for which every rank has a digest or a checksum of its shared part.
    - ``unstored``: those of them at which a rank differs from the replica that stores the shared part for it.
    - ``replays``: the newest of each rank.
    - ``room``: whether there is memory for the kept keys.
    - ``interval``, ``replay_interval``: steps between two captures or replays that the workers ask for, 0 for none.
    - ``safe``: the newest safe key that a hub has named to this vault.
    - ``not_finite``: the first step at which the parameters of one of its ranks were not finite.
    - ``insisted``: the newest step on which a worker has insisted. ``opened``: that of the last verdict.
    - ``soon``: the newest step that a worker has asked for, in place of a capture that it has missed.
    - ``writing``: None without a directory for files.
    """

    node_id: str
    whole: frozenset[Key] = frozenset()
    seen: frozenset[Key] = frozenset()
    floor: int = -1
    durable: frozenset[Key] = frozenset()
    ranks: tuple[int, ...] = ()
    prints: Mapping[Key, Mapping[int, StateDigest]] = field(default_factory=dict)
    digested: frozenset[Key] = frozenset()
    unstored: frozenset[Key] = frozenset()
    replays: tuple[tuple[int, Replayed], ...] = ()
    room: bool = False
    interval: int = 0
    replay_interval: int = 0
    safe: Key | None = None
    not_finite: int | None = None
    insisted: int = -1
    opened: int = -1
    soon: int = 0
    writing: Writing | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupVerdict:
    """The hub's decision for all vaults. The one with the highest ``number`` counts.

    - ``dead``, ``dead_up_to`` (a step): keys newer than the safe one that will never be complete.
    - ``gate``: no earlier step is captured.
    - ``opened``: the newest step on which workers have insisted.
    - ``soon``: a step that all ranks capture beside those of the interval, because one of them has missed a capture.
    - ``interval``, ``replay_interval``: steps between two captures or replays. The longest that any rank asks for, so
      that all ranks use the same steps.
    - ``persist``: the last two keys to write to files; two, because a vault may be that far behind. They stay in memory
      until they are written.
    - ``wants_files``: it is time to write a key, so the vaults report the digests for that.
    - ``sharing``: which of its ranks write these keys without the shared part, and which rank writes it for each. Only
      this differs between vaults.
    - ``in_files``: the newest key that all vaults have written. ``is_failing``: a later write has failed.
    - ``delete``: keys whose files are no longer needed, or will never be complete.
    - ``kept``: keys older than the safe one that must not be overwritten.
    - ``anchor``: the kept key that is certified by replay.
    - ``replayed_share``: how much of the model replay has compared (``Certifier.replayed_share``).
    - ``verified``: the safe, kept and persisted keys whose replicas agree.
    - ``last_finite``: the safe key, if no vault has had finite parameters since. It is persisted, and its files stay.
    - ``unlike``: the newest key at which ranks that store their shared part once have differed, and training goes on.
    """

    number: int = 0
    safe: Key | None = None
    dead: tuple[Key, ...] = ()
    dead_up_to: int = -1
    gate: int = 0
    opened: int = -1
    soon: int = 0
    interval: int = 0
    replay_interval: int = 0
    persist: tuple[Key, ...] = ()
    wants_files: bool = False
    sharing: Sharing = ()
    in_files: Key | None = None
    is_failing: bool = False
    delete: tuple[Key, ...] = ()
    kept: tuple[Key, ...] = ()
    anchor: Key | None = None
    replayed_share: float = 0.0
    verified: tuple[Key, ...] = ()
    last_finite: Key | None = None
    unlike: Key | None = None

    def is_dead(self, key: Key) -> bool:
        newer = self.safe is None or key > self.safe
        return newer and (key.step <= self.dead_up_to or key in self.dead)

    def reusable(self, held: Key | None) -> bool:
        """Return whether a buffer with this key may be overwritten.

        It may if it is empty, if its key is dead, or if its key is older than the safe one and not kept.
        """
        old = self.safe is not None and held is not None and held < self.safe and held not in self.kept
        return held is None or old or self.is_dead(held)


@dataclass(slots=True)
class Hub:
    """The hub of one generation. ``safe``: the restored key, None if the generation began at step 0.

    ``durable_interval``: steps between two keys that are written to files, None to write none by steps. ``keep``: how
    many of them stay. ``keep_every``: see ``durable``; ``not_kept``: its multiples that were missed, until the owner
    has reported them. ``has_files``: there is a directory, also if no key is written by steps.

    ``certifier``: compares replicas, None to compare nothing. ``held``: keys that stay in memory for readers.
    ``held_steps``: steps whose files stay for them.
    """

    members: frozenset[str]
    safe: Key | None = None
    durable_interval: int | None = None
    keep: int = 2
    keep_every: int = 0
    has_files: bool = False
    not_kept: list[int] = field(default_factory=list)
    certifier: Certifier | None = None
    held: frozenset[Key] = frozenset()
    held_steps: frozenset[int] = frozenset()
    files: FileOrders = field(init=False)
    _whole: dict[str, set[Key]] = field(default_factory=dict)
    _digested: dict[str, frozenset[Key]] = field(default_factory=dict)
    _floor: dict[str, int] = field(default_factory=dict)
    _intervals: dict[str, tuple[int, int]] = field(default_factory=dict)
    _not_finite: dict[str, int] = field(default_factory=dict)
    _seen: set[Key] = field(default_factory=set)
    _unstored: set[Key] = field(default_factory=set)
    _dead: set[Key] = field(default_factory=set)
    _restored: Key | None = None
    _unlike: Key | None = None
    _behind: int = -1
    _newest: int = -1
    _gate: int = 0
    _opened: int = -1
    _soon: int = 0
    _margin: int = 0
    _misses: int = 0
    _successes: int = 0
    _last: GroupVerdict = GroupVerdict()

    def __post_init__(self) -> None:
        if not self.members:
            raise ValueError("hub: a group needs at least one vault")
        if self.durable_interval is not None and self.durable_interval < 1:
            raise ValueError(f"hub: durable interval must be at least 1, found {self.durable_interval}")
        if self.keep < 1:
            raise ValueError(f"hub: at least one durable key must be kept, found {self.keep}")
        self.files = FileOrders(self.keep)
        if self.safe is not None:
            self._restored, self._newest = self.safe, self.safe.step

    def report(self, *reports: VaultReport) -> GroupVerdict:
        """Add reports of vaults and return the verdict. Reports of vaults outside the group are ignored.

        Each call looks at every member once, so a large group hands in many reports together.
        """
        valid = [report for report in reports if report.node_id in self.members]
        for report in valid:
            self._take(report)
        if valid and self.has_heard_all:
            self._judge()
        return self.verdict()

    @property
    def has_heard_all(self) -> bool:
        """Return whether every member has reported to this hub. Verdicts are not sent before that."""
        return self.members <= self._floor.keys()

    def verdict(self) -> GroupVerdict:
        """Return the current verdict. Its number rises if it differs from the last one."""
        now = GroupVerdict(
            number=self._last.number,
            safe=self.safe,
            dead=tuple(sorted(self._dead)),
            dead_up_to=self._behind,
            gate=self._gate,
            opened=self._opened,
            soon=self._soon,
            interval=max((captures for captures, _ in self._intervals.values()), default=0),
            replay_interval=max((replays for _, replays in self._intervals.values()), default=0),
            persist=self.files.persist,
            wants_files=self.files.is_time,
            in_files=self.files.in_files,
            is_failing=self.files.is_failing,
            delete=tuple(key for key in self._deletable() if key.step not in self.held_steps),
            kept=self._kept(),
            anchor=self._anchor(),
            replayed_share=self.certifier.replayed_share if self.certifier is not None else 0.0,
            verified=self._verified(),
            last_finite=self._last_finite(),
            unlike=self._unlike,
        )
        if now != self._last:
            self._last = replace(now, number=now.number + 1)
        return self._last

    def verdict_for(self, node_id: str) -> GroupVerdict:
        """Return the last verdict, with what concerns only this vault."""
        sharing = self.files.sharing(node_id)
        return replace(self._last, sharing=sharing) if sharing else self._last

    def _take(self, report: VaultReport) -> None:
        node_id = report.node_id
        if report.safe is not None and (self.safe is None or report.safe > self.safe):
            self._succeed(report.safe)
        if report.insisted > self._opened:
            self._open(report.insisted)
        if report.soon > self._soon:
            self._soon = max(report.soon, self._gate)
        floor = report.floor if report.opened >= self._opened else min(report.floor, self._opened - 1)
        known = {k for k in report.whole | report.seen if self._is_open(k)}
        self._seen |= known
        self._unstored |= report.unstored
        self._whole.setdefault(node_id, set()).update(known & report.whole)
        self._digested[node_id] = frozenset(filter(self._is_open, report.digested | self._digested.get(node_id, set())))
        self._floor[node_id] = max(self._floor.get(node_id, -1), floor)
        self.files.take(node_id, report.durable, report.writing)
        self._intervals[node_id] = report.interval, report.replay_interval
        if report.not_finite is not None:
            self._not_finite[node_id] = report.not_finite
        self._newest = max([self._newest, floor, *(k.step for k in known)])
        if self.certifier is not None:
            self.certifier.take(
                node_id, ranks=report.ranks, room=report.room, prints=report.prints, replays=report.replays
            )

    def _open(self, step: int) -> None:
        """Take back all that stands against this step."""
        self._opened = step
        if self._awaits_opened:
            self._gate, self._newest, self._behind = min(self._gate, step), step, min(self._behind, step - 1)
            self._floor = {member: min(floor, step - 1) for member, floor in self._floor.items()}
            self._dead = {key for key in self._dead if key.step != step}

    @property
    def _awaits_opened(self) -> bool:
        return self.safe is None or self.safe.step < self._opened

    def _is_open(self, key: Key) -> bool:
        passed = key in self._dead or key.step <= self._behind
        return not passed and (self.safe is None or key > self.safe)

    def _judge(self) -> None:
        whole = set.intersection(*(self._whole.get(m, set()) for m in self.members))
        # In order: if the replicas differ at one key, a later key does not make up for it.
        good = self.safe
        for key in sorted(k for k in whole if self._is_open(k)):
            if self._certify(key, good):
                self._keep_if_lasting(key, good)
                good = key
        if good is not None and good != self.safe:
            self._advance(good)
        self._judge_unstored()
        self.files.judge(self.members, self.safe, self._last_finite())
        if self.certifier is not None:
            self.certifier.advanced(self.safe)
        lost = {k for k in self._seen if any(self._never(m, k) for m in self.members)}
        if lost:
            self._bury(lost)
        # A key that all members have passed, and that is not safe by now, will never be.
        self._behind = max(self._behind, min(self._floor.get(m, -1) for m in self.members))
        self._dead = {k for k in self._dead if k.step > self._behind}

    def _keep_if_lasting(self, key: Key, before: Key | None) -> None:
        if is_lasting(key.step, self.keep_every):
            self.files.order(key)
        if self.keep_every and before is not None:
            passed = (key.step - 1) // self.keep_every * self.keep_every
            self.not_kept += [passed] if passed > before.step else []

    def _certify(self, key: Key, good: Key | None) -> bool:
        """Compare the replicas of a key; if they differ, the key is dead. Return whether they agree.

        ``good``: the newest good key before it.
        """
        if self.certifier is None or self.certifier.allows(key, good):
            return True
        self._seen.discard(key)
        self._dead.add(key)
        return False

    def _judge_unstored(self) -> None:
        """Compare the keys that cannot become whole, because a rank differs from the one that stores for it."""
        self._unstored &= self._seen
        for key in sorted(self._unstored):
            if all(key in self._digested.get(m, ()) for m in self.members):
                if self.certifier is None or self.certifier.excuses(key, self.safe):
                    self._unlike = key
                self._seen.discard(key)
                self._dead.add(key)

    def _last_finite(self) -> Key | None:
        if self.safe is None or (self.durable_interval is None and not self.has_files):
            return None
        return self.safe if all(self._not_finite.get(m, -1) > self.safe.step for m in self.members) else None

    def _kept(self) -> tuple[Key, ...]:
        kept = self.certifier.kept if self.certifier is not None else ()
        kept = (*kept, *sorted(self.held.difference(kept)))
        return tuple(k for k in kept if self.safe is not None and k <= self.safe)

    def _anchor(self) -> Key | None:
        return self.certifier.anchor if self.certifier is not None and self.certifier.anchor in self._kept() else None

    def _verified(self) -> tuple[Key, ...]:
        if self.certifier is None:
            return ()
        named = {*self._kept(), *self.files.persist} | ({self.safe} if self.safe is not None else set())
        return tuple(sorted(named & self.certifier.verified))

    def _never(self, member: str, key: Key) -> bool:
        return key.step <= self._floor.get(member, -1) and key not in self._whole.get(member, ())

    def _advance(self, key: Key) -> None:
        if is_due(key, self.safe, self.durable_interval):
            self.files.make_due(key)
        self._succeed(key)
        self._misses = 0
        self._successes += 1
        if self._successes >= _SUCCESSES:
            self._margin, self._successes = self._margin // 2, 0
        self._shut()

    def _succeed(self, key: Key) -> None:
        """Make this key the safe one, and forget older ones."""
        self.safe = key
        for known in (self._seen, self._dead, *self._whole.values()):
            known.difference_update([k for k in known if k <= key])

    def _bury(self, lost: set[Key]) -> None:
        self._seen -= lost
        self._dead |= lost
        for known in self._whole.values():
            known.difference_update(lost)
        if max(lost).step < self._gate:
            return  # captured before the vault had heard of the gate
        self._successes = 0
        self._misses += 1
        if self._margin or self._misses > _FREE_MISSES:
            self._margin = min(max(1, 2 * self._margin), MAX_MARGIN)
        self._shut()

    def _shut(self) -> None:
        if self._margin and not (self._awaits_opened and self._newest <= self._opened):
            self._gate = max(self._gate, self._newest + 1 + self._margin)

    def _deletable(self) -> tuple[Key, ...]:
        if self._restored is not None and self.safe == self._restored:
            return ()  # it is not known yet whether the program can continue from this state
        return self.files.deletable()
