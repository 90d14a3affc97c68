"""The coordinator decides which step the whole group can restore, and which memory may be overwritten. Pure.

One vault of the group is the coordinator. Every vault reports to it which snapshots it has. The coordinator answers all
of them with the same verdict. Reports only add facts, and each verdict replaces the last one, so both may be late,
lost, repeated or out of order.

The package's README defines *complete*, *safe* and *aborted*, and says why the coordinator backs off. A buffer may be
overwritten only if ``GroupVerdict.reusable`` allows it. So every vault always has the newest safe key.

*Forcing.* Some steps must be captured, such as the last one. All workers wait there, and their vaults report the step.
The coordinator *accepts* it: it allows this step although it was skipped or aborted. Workers capture the step only
after that verdict, so no older verdict can abort it.

If ranks are replicas of each other, their snapshots are compared before the key becomes safe (``certify``).
The rules for files are in ``durable``.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from lmres.gemini.protocol.calm import CalmKeys
from lmres.gemini.protocol.certify import Certifier, Replayed, StateDigest
from lmres.gemini.protocol.durable import FileOrders, Sharing, Writing, is_due
from lmres.gemini.protocol.inventory import Key
from lmres.gemini.protocol.retention import Retention, is_lasting

MAX_MARGIN = 4096
_FREE_MISSES = 2
"""One skipped capture aborts two keys: the one that this vault missed, and the one that the others miss then."""
_SUCCESSES = 8
"""After this many safe keys in a row the margin is halved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultReport:
    """What one vault has, in this generation.

    - ``complete``: keys that are sealed for all ranks of the vault, with all required copies on other vaults.
    - ``seen``: keys of which the vault has at least one sealed snapshot.
    - ``settled_step``: keys of this generation up to this step that are not ``complete`` will never be. It stays below
      a key that still waits for its copies.
    - ``durable``: keys whose files are complete for all ranks of the vault, without those that are set aside.
    - ``prints``: the digests of the snapshots of its ``ranks`` that are not older than the safe key.
    - ``digested``: keys for which every rank has a digest or a checksum of its shared part.
    - ``unstored``: those of them at which a rank differs from the replica that stores the shared part for it.
    - ``replays``: the newest of each rank.
    - ``room``: whether there is memory for the kept keys. ``is_short``, ``is_calm``: see ``calm``.
    - ``interval``, ``replay_interval``: steps between two captures or replays that the workers ask for, 0 for none.
    - ``safe``: the newest safe key that a coordinator has named to this vault.
    - ``not_finite``: the first step at which the parameters of one of its ranks were not finite.
    - ``forced_step``: the newest step that one of its workers forces.
    - ``accepted_step``: the newest forced step that a verdict has accepted, as far as this vault has heard.
    - ``extra_step``: the newest step that a worker has asked for, in place of a capture that it has missed.
    - ``writing``: None without a directory for files.
    """

    node_id: str
    complete: frozenset[Key] = frozenset()
    seen: frozenset[Key] = frozenset()
    settled_step: int = -1
    durable: frozenset[Key] = frozenset()
    ranks: tuple[int, ...] = ()
    prints: Mapping[Key, Mapping[int, StateDigest]] = field(default_factory=dict)
    digested: frozenset[Key] = frozenset()
    unstored: frozenset[Key] = frozenset()
    replays: tuple[tuple[int, Replayed], ...] = ()
    room: bool = False
    is_short: bool = False
    is_calm: bool = True
    interval: int = 0
    replay_interval: int = 0
    safe: Key | None = None
    not_finite: int | None = None
    forced_step: int = -1
    accepted_step: int = -1
    extra_step: int = 0
    writing: Writing | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AgreedSteps:
    """The steps that all ranks of the group capture. Each vault passes this on to its workers.

    - ``interval``, ``replay_interval``: steps between two captures or replays. The longest that any rank asks for; 0
      until one has asked.
    - ``not_before``: no earlier step is captured.
    - ``extra_step``: a step beside those of the interval, because a rank has missed a capture; 0 if there is none.
    """

    interval: int = 0
    replay_interval: int = 0
    not_before: int = 0
    extra_step: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupVerdict:
    """The coordinator's decision for all vaults. The one with the highest ``number`` counts.

    - ``aborted``, ``aborted_up_to`` (a step): keys newer than the safe one that will never be complete.
    - ``accepted_step``: the newest step that workers have forced.
    - ``persist``: the last two keys to write to files; two, because a vault may be that far behind. They stay in memory
      until they are written.
    - ``wants_files``: it is time to write a key, so the vaults report the digests for that.
    - ``sharing``: which of its ranks write these keys without the shared part, and which rank writes it for each. Only
      this differs between vaults.
    - ``in_files``: the newest key that all vaults have written. ``is_failing``: a later write has failed.
    - ``delete``: keys whose files are no longer needed, or will never be complete.
    - ``kept``: keys older than the safe one that must not be overwritten. ``calm``: those of ``CalmKeys``.
    - ``kept_files``: keys whose files stay for replay. ``anchor``: the one of these or of ``kept`` that it certifies.
    - ``replayed_share``: how much of the model replay has compared (``certify``).
    - ``verified``: the safe, kept and persisted keys whose replicas agree.
    - ``last_finite``: the safe key, if no vault has had finite parameters since. It is persisted, and its files stay.
    - ``unlike``: the newest key at which ranks that store their shared part once have differed, and training goes on.
    """

    number: int = 0
    safe: Key | None = None
    aborted: tuple[Key, ...] = ()
    aborted_up_to: int = -1
    steps: AgreedSteps = AgreedSteps()
    accepted_step: int = -1
    persist: tuple[Key, ...] = ()
    wants_files: bool = False
    sharing: Sharing = ()
    in_files: Key | None = None
    is_failing: bool = False
    delete: tuple[Key, ...] = ()
    kept: tuple[Key, ...] = ()
    calm: tuple[Key, ...] = ()
    kept_files: tuple[Key, ...] = ()
    anchor: Key | None = None
    replayed_share: float = 0.0
    verified: tuple[Key, ...] = ()
    last_finite: Key | None = None
    unlike: Key | None = None

    def is_aborted(self, key: Key) -> bool:
        is_newer = self.safe is None or key > self.safe
        return is_newer and (key.step <= self.aborted_up_to or key in self.aborted)

    def reusable(self, held: Key | None) -> bool:
        """Return whether a buffer with this key may be overwritten.

        It may if it is empty, if its key is aborted, or if its key is older than the safe one and not kept.
        """
        if held is None:
            return True
        is_superseded = self.safe is not None and held < self.safe and held not in self.kept
        return is_superseded or self.is_aborted(held)


@dataclass(slots=True)
class _Member:
    """The sum of the reports of one vault. See ``VaultReport``."""

    complete: set[Key] = field(default_factory=set)
    digested: frozenset[Key] = frozenset()
    settled_step: int = -1
    not_finite: int = -1
    is_short: bool = False
    is_calm: bool = True
    interval: int = 0
    replay_interval: int = 0


@dataclass(slots=True)
class _NamedSteps:
    """The steps that the coordinator names, and the back-off. ``newest``: the newest step that a vault has reported."""

    newest: int
    not_before: int = 0
    extra: int = 0
    accepted: int = -1
    margin: int = 0
    misses: int = 0
    successes: int = 0

    def succeeded(self, step: int) -> None:
        """Note that this step has become safe."""
        self.misses = 0
        self.successes += 1
        if self.successes >= _SUCCESSES:
            self.margin = self.margin // 2
            self.successes = 0
        self._back_off(step)

    def failed(self, step: int, safe_step: int) -> None:
        """Note that this step was aborted."""
        if step < self.not_before:
            return  # captured before the vault had heard of ``not_before``
        self.successes = 0
        self.misses += 1
        if self.margin or self.misses > _FREE_MISSES:
            self.margin = min(max(1, 2 * self.margin), MAX_MARGIN)
        self._back_off(safe_step)

    def _back_off(self, safe_step: int) -> None:
        workers_blocked = safe_step < self.accepted and self.newest <= self.accepted
        if self.margin and not workers_blocked:
            self.not_before = max(self.not_before, self.newest + 1 + self.margin)


@dataclass(kw_only=True, eq=False)
class Coordinator:
    """Decides for the vaults of one generation, from their reports.

    ``members``: the ids of the group's nodes. ``safe``: at first the restored key. ``durable_interval``: steps between
    two keys that are written to files. ``has_files``: there is a directory, also if no key is written by steps.
    """

    members: frozenset[str]
    safe: Key | None = None
    durable_interval: int | None = None
    retention: Retention = Retention()  # noqa: RUF009
    has_files: bool = False
    certifier: Certifier | None = None
    calm: CalmKeys | None = None

    def __post_init__(self) -> None:
        self.files = FileOrders(self.retention)
        self.not_kept: list[int] = []
        """Multiples of ``keep_every`` that were missed, until the owner has reported them."""
        self._restored = self.safe
        self._heard: dict[str, _Member] = {}
        self._steps = _NamedSteps(newest=self._safe_step)
        self._seen: set[Key] = set()
        self._unstored: set[Key] = set()
        self._aborted: set[Key] = set()
        self._aborted_up_to = -1
        self._unlike: Key | None = None
        self._held_keys: frozenset[Key] = frozenset()
        self._held_steps: frozenset[int] = frozenset()
        self._last = GroupVerdict()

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

    def hold(self, keys: frozenset[Key], steps: frozenset[int]) -> None:
        """Keep these keys in memory and these steps in files for readers, in place of those held before."""
        self._held_keys = keys
        self._held_steps = steps

    @property
    def has_heard_all(self) -> bool:
        """Whether every member has reported to this coordinator. Verdicts are not sent before that."""
        return self.members <= self._heard.keys()

    def verdict(self) -> GroupVerdict:
        """Return the current verdict. Its number rises if it differs from the last one."""
        current = self._build_verdict()
        if current != self._last:
            self._last = replace(current, number=current.number + 1)
        return self._last

    def _kept_keys(self) -> tuple[tuple[Key, ...], tuple[Key, ...]]:
        """Return the older keys that must stay in memory, and those whose checkpoints must stay."""
        in_memory: tuple[Key, ...] = ()
        in_files: tuple[Key, ...] = ()
        if self.certifier is not None:
            if self.certifier.in_files:
                in_files = self.certifier.replays.kept
            else:
                in_memory = self.certifier.replays.kept
        if self.calm is not None:
            in_memory = self.calm.kept

        if self.safe is None:
            return (), in_files
        for_readers = sorted(self._held_keys.difference(in_memory))
        return tuple(key for key in (*in_memory, *for_readers) if key <= self.safe), in_files

    def _build_verdict(self) -> GroupVerdict:
        """Compute the current verdict, with the number of the previous one."""
        safe = self.safe
        certifier = self.certifier
        kept, kept_files = self._kept_keys()

        verified: set[Key] = set()
        anchor = None
        replayed_share = 0.0
        if certifier is not None:
            verified = certifier.states.verified & {safe, *kept, *kept_files, *self.files.persist}
            replayed_share = certifier.replays.replayed_share
            if certifier.replays.anchor in kept + kept_files:
                anchor = certifier.replays.anchor

        # Nothing is deleted until it is known that the program can continue from the restored state.
        deletable: tuple[Key, ...] = ()
        if safe is None or safe != self._restored:
            deletable = self.files.deletable()

        return GroupVerdict(
            number=self._last.number,
            safe=self.safe,
            aborted=tuple(sorted(self._aborted)),
            aborted_up_to=self._aborted_up_to,
            steps=AgreedSteps(
                interval=max((member.interval for member in self._heard.values()), default=0),
                replay_interval=max((member.replay_interval for member in self._heard.values()), default=0),
                not_before=self._steps.not_before,
                extra_step=self._steps.extra,
            ),
            accepted_step=self._steps.accepted,
            persist=self.files.persist,
            wants_files=self.files.is_time,
            in_files=self.files.in_files,
            is_failing=self.files.is_failing,
            delete=tuple(key for key in deletable if key.step not in self._held_steps and key not in kept_files),
            kept=kept,
            calm=self.calm.kept if self.calm is not None else (),
            kept_files=kept_files,
            anchor=anchor,
            replayed_share=replayed_share,
            verified=tuple(sorted(verified)),
            last_finite=self._last_finite(),
            unlike=self._unlike,
        )

    def verdict_for(self, node_id: str) -> GroupVerdict:
        """Return the last verdict, with what concerns only this vault."""
        sharing = self.files.sharing(node_id)
        if sharing:
            return replace(self._last, sharing=sharing)
        return self._last

    @property
    def _safe_step(self) -> int:
        return -1 if self.safe is None else self.safe.step

    def _take(self, report: VaultReport) -> None:
        node_id = report.node_id
        steps = self._steps
        if report.safe is not None and (self.safe is None or report.safe > self.safe):
            self._make_safe(report.safe)
        if report.forced_step > steps.accepted:
            self._accept(report.forced_step)
        if report.extra_step > steps.extra:
            steps.extra = max(report.extra_step, steps.not_before)

        settled_step = report.settled_step
        if report.accepted_step < steps.accepted:  # the vault will take that step after all
            settled_step = min(settled_step, steps.accepted - 1)
        undecided = set(filter(self._is_undecided, report.complete | report.seen))
        self._seen |= undecided
        self._unstored |= report.unstored
        steps.newest = max([steps.newest, settled_step, *(key.step for key in undecided)])

        member = self._heard.setdefault(node_id, _Member())
        member.complete |= undecided & report.complete
        member.digested = frozenset(filter(self._is_undecided, report.digested | member.digested))
        member.settled_step = max(member.settled_step, settled_step)
        member.interval = report.interval
        member.replay_interval = report.replay_interval
        member.is_short = report.is_short
        member.is_calm = report.is_calm
        if report.not_finite is not None:
            member.not_finite = report.not_finite

        self.files.take(node_id, report.durable, report.writing)
        if self.certifier is not None:
            room = report.room and self.calm is None
            self.certifier.take(node_id, ranks=report.ranks, room=room, prints=report.prints, replays=report.replays)

    def _accept(self, step: int) -> None:
        """Allow a capture of this step although it was skipped or aborted."""
        self._steps.accepted = step
        if self._safe_step >= step:
            return
        self._steps.not_before = min(self._steps.not_before, step)
        self._steps.newest = step
        self._aborted = {key for key in self._aborted if key.step != step}
        self._aborted_up_to = min(self._aborted_up_to, step - 1)
        for member in self._heard.values():
            member.settled_step = min(member.settled_step, step - 1)

    def _is_undecided(self, key: Key) -> bool:
        is_aborted = key in self._aborted or key.step <= self._aborted_up_to
        return not is_aborted and (self.safe is None or key > self.safe)

    def _judge(self) -> None:
        members = [self._heard[node_id] for node_id in self.members]
        self._find_safe(set.intersection(*(member.complete for member in members)))
        self._judge_unstored(members)
        if self.calm is not None and self.safe is not None:
            is_short = any(member.is_short for member in members)
            is_calm = all(member.is_calm for member in members)
            self.calm.advance(self.safe, is_short=is_short, is_calm=is_calm)

        files = self.files
        certifier = self.certifier
        replay_keys = certifier.replays.kept if certifier else ()
        files.judge(self.members, self.safe, self._last_finite(), replay_keys)
        if certifier is not None:
            certified_checkpoint = files.certified if certifier.in_files else None
            certifier.advanced(self.safe, files.staying, certified_checkpoint)
            if certifier.in_files and certifier.replays.passed and not (certifier.replays.kept or files.persist):
                files.is_time = True  # replay has no checkpoint to certify

        self._abort_missed(members)

    def _abort_missed(self, members: list[_Member]) -> None:
        """Abort the keys that some vault has moved past without completing them."""
        missed = set[Key]()
        for key in self._seen:
            if any(key.step <= member.settled_step and key not in member.complete for member in members):
                missed.add(key)
        if missed:
            for key in missed:
                self._abort(key)
            for member in members:
                member.complete -= missed
            self._steps.failed(max(missed).step, self._safe_step)

        # A key that all members have passed, and that is not safe by now, will never be.
        self._aborted_up_to = max(self._aborted_up_to, min(member.settled_step for member in members))
        self._aborted = {key for key in self._aborted if key.step > self._aborted_up_to}

    def _find_safe(self, complete: set[Key]) -> None:
        newest_safe = self.safe
        keep_every = self.retention.every
        # In order: if the replicas differ at one key, a later key does not make up for it.
        for key in sorted(filter(self._is_undecided, complete)):
            if self.certifier is not None and not self.certifier.allows(key, newest_safe, self.files.persist):
                self._abort(key)
                continue
            if is_lasting(key.step, keep_every):
                self.files.order(key)
            if keep_every and newest_safe is not None:
                previous_multiple = (key.step - 1) // keep_every * keep_every
                if previous_multiple > newest_safe.step:
                    self.not_kept.append(previous_multiple)
            newest_safe = key

        if newest_safe is not None and newest_safe != self.safe:
            if is_due(newest_safe, self.safe, self.durable_interval):
                self.files.due = newest_safe
            self._make_safe(newest_safe)
            self._steps.succeeded(newest_safe.step)

    def _judge_unstored(self, members: list[_Member]) -> None:
        """Compare the keys that cannot become complete, because a rank differs from the one that stores for it."""
        self._unstored &= self._seen
        for key in sorted(self._unstored):
            if all(key in member.digested for member in members):
                if self.certifier is None or self.certifier.excuses(key, self.safe):
                    self._unlike = key
                self._abort(key)

    def _make_safe(self, key: Key) -> None:
        self.safe = key
        for key_set in (self._seen, self._aborted, *(member.complete for member in self._heard.values())):
            key_set.difference_update([other for other in key_set if other <= key])

    def _abort(self, key: Key) -> None:
        self._seen.discard(key)
        self._aborted.add(key)

    def _last_finite(self) -> Key | None:
        writes_checkpoints = self.durable_interval is not None or self.has_files
        if self.safe is None or not writes_checkpoints or not self.has_heard_all:
            return None
        if all(self._heard[node_id].not_finite > self.safe.step for node_id in self.members):
            return self.safe
        return None
