"""The coordinator decides which step the whole group can restore, and which memory may be overwritten. Pure.

One vault of the group is the coordinator. Every vault reports to it which snapshots it has. The coordinator answers all
of them with the same verdict. Reports only add facts, and each verdict replaces the last one, so both may be late,
lost, repeated or out of order.

The package's README defines *complete*, *safe* and *aborted*, and says why the coordinator backs off. A buffer may be
overwritten only if ``GroupVerdict.is_reusable`` allows it. So every vault always has the newest safe key.

*Forcing.* Some steps must be captured, such as the last one. All workers wait there, and their vaults report the step.
The coordinator *accepts* it: it allows this step although it was skipped or aborted. Workers capture the step only
after that verdict, so no older verdict can abort it.

If ranks are replicas of each other, their snapshots are compared before the key becomes safe (``certify``).
The rules for files are in ``durable``.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from lmres.gemini.protocol.certify import Certifier, ReplayResult, StateDigest
from lmres.gemini.protocol.durable import CheckpointScheduler, SharedPartWriters, WriteStatus, is_due
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.pre_spike import PreSpikeKeys
from lmres.gemini.protocol.retention import Retention, is_permanent_step

MAX_MARGIN = 4096
_TOLERATED_MISSES = 2
"""One skipped capture aborts two keys: the one that this vault missed, and the one that the others miss then."""
_SUCCESSES_TO_HALVE_MARGIN = 8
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
    complete: frozenset[SnapshotKey] = frozenset()
    seen: frozenset[SnapshotKey] = frozenset()
    settled_step: int = -1
    durable: frozenset[SnapshotKey] = frozenset()
    ranks: tuple[int, ...] = ()
    prints: Mapping[SnapshotKey, Mapping[int, StateDigest]] = field(default_factory=dict)
    digested: frozenset[SnapshotKey] = frozenset()
    unstored: frozenset[SnapshotKey] = frozenset()
    replays: tuple[tuple[int, ReplayResult], ...] = ()
    room: bool = False
    is_short: bool = False
    is_calm: bool = True
    interval: int = 0
    replay_interval: int = 0
    safe: SnapshotKey | None = None
    not_finite: int | None = None
    forced_step: int = -1
    accepted_step: int = -1
    extra_step: int = 0
    writing: WriteStatus | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSchedule:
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
    - ``kept``: keys older than the safe one that must not be overwritten. ``calm``: those of ``PreSpikeKeys``.
    - ``kept_files``: keys whose files stay for replay. ``anchor``: the one of these or of ``kept`` that it certifies.
    - ``replayed_share``: how much of the model replay has compared (``certify``).
    - ``verified``: the safe, kept and persisted keys whose replicas agree.
    - ``last_finite``: the safe key, if no vault has had finite parameters since. It is persisted, and its files stay.
    - ``unlike``: the newest key at which ranks that store their shared part once have differed, and training goes on.
    """

    number: int = 0
    safe: SnapshotKey | None = None
    aborted: tuple[SnapshotKey, ...] = ()
    aborted_up_to: int = -1
    steps: GroupSchedule = GroupSchedule()
    accepted_step: int = -1
    persist: tuple[SnapshotKey, ...] = ()
    wants_files: bool = False
    sharing: SharedPartWriters = ()
    in_files: SnapshotKey | None = None
    is_failing: bool = False
    delete: tuple[SnapshotKey, ...] = ()
    kept: tuple[SnapshotKey, ...] = ()
    calm: tuple[SnapshotKey, ...] = ()
    kept_files: tuple[SnapshotKey, ...] = ()
    anchor: SnapshotKey | None = None
    replayed_share: float = 0.0
    verified: tuple[SnapshotKey, ...] = ()
    last_finite: SnapshotKey | None = None
    unlike: SnapshotKey | None = None

    def is_aborted(self, key: SnapshotKey) -> bool:
        is_newer = self.safe is None or key > self.safe
        return is_newer and (key.step <= self.aborted_up_to or key in self.aborted)

    def is_reusable(self, key: SnapshotKey | None) -> bool:
        """Return whether a buffer with this key may be overwritten.

        It may if it is empty, if its key is aborted, or if its key is older than the safe one and not kept.
        """
        if key is None:
            return True
        is_superseded = self.safe is not None and key < self.safe and key not in self.kept
        return is_superseded or self.is_aborted(key)


@dataclass(slots=True)
class _MemberState:
    """The sum of the reports of one vault. See ``VaultReport``."""

    complete: set[SnapshotKey] = field(default_factory=set)
    digested: frozenset[SnapshotKey] = frozenset()
    settled_step: int = -1
    nonfinite_step: int = -1
    lacks_memory: bool = False
    is_spike_free: bool = True
    interval: int = 0
    replay_interval: int = 0


@dataclass(slots=True)
class _StepScheduler:
    """The steps that the coordinator names, and the back-off. ``newest``: the newest step that a vault has reported."""

    newest_step: int
    not_before: int = 0
    extra_step: int = 0
    accepted_step: int = -1
    margin: int = 0
    misses: int = 0
    successes: int = 0

    def record_success(self, step: int) -> None:
        """Note that this step has become safe."""
        self.misses = 0
        self.successes += 1
        if self.successes >= _SUCCESSES_TO_HALVE_MARGIN:
            self.margin = self.margin // 2
            self.successes = 0
        self._back_off(step)

    def record_failure(self, step: int, safe_step: int) -> None:
        """Note that this step was aborted."""
        if step < self.not_before:
            return  # captured before the vault had heard of ``not_before``
        self.successes = 0
        self.misses += 1
        if self.margin or self.misses > _TOLERATED_MISSES:
            self.margin = min(max(1, 2 * self.margin), MAX_MARGIN)
        self._back_off(safe_step)

    def _back_off(self, safe_step: int) -> None:
        workers_blocked = safe_step < self.accepted_step and self.newest_step <= self.accepted_step
        if self.margin and not workers_blocked:
            self.not_before = max(self.not_before, self.newest_step + 1 + self.margin)


@dataclass(kw_only=True, eq=False)
class Coordinator:
    """Decides for the vaults of one generation, from their reports.

    ``members``: the ids of the group's nodes. ``safe``: at first the restored key. ``durable_interval``: steps between
    two keys that are written to files. ``has_files``: there is a directory, also if no key is written by steps.
    """

    members: frozenset[str]
    safe: SnapshotKey | None = None
    durable_interval: int | None = None
    retention: Retention = Retention()  # noqa: RUF009
    has_files: bool = False
    certifier: Certifier | None = None
    pre_spike: PreSpikeKeys | None = None

    def __post_init__(self) -> None:
        self.checkpoints = CheckpointScheduler(self.retention)
        self.missed_permanent_steps: list[int] = []
        """Multiples of ``keep_every`` that were missed, until the owner has reported them."""
        self._restored = self.safe
        self._member_states: dict[str, _MemberState] = {}
        self._scheduler = _StepScheduler(newest_step=self._safe_step)
        self._seen: set[SnapshotKey] = set()
        self._unstored: set[SnapshotKey] = set()
        self._aborted: set[SnapshotKey] = set()
        self._aborted_up_to = -1
        self._diverged_key: SnapshotKey | None = None
        self._held_keys: frozenset[SnapshotKey] = frozenset()
        self._held_steps: frozenset[int] = frozenset()
        self._last_verdict = GroupVerdict()

    def add_reports(self, *reports: VaultReport) -> GroupVerdict:
        """Add reports of vaults and return the verdict. Reports of vaults outside the group are ignored.

        Each call looks at every member once, so a large group hands in many reports together.
        """
        valid = [report for report in reports if report.node_id in self.members]
        for report in valid:
            self._merge_report(report)
        if valid and self.has_all_reports:
            self._decide()
        return self.verdict()

    def hold(self, keys: frozenset[SnapshotKey], steps: frozenset[int]) -> None:
        """Keep these keys in memory and these steps in files for readers, in place of those held before."""
        self._held_keys = keys
        self._held_steps = steps

    @property
    def has_all_reports(self) -> bool:
        """Whether every member has reported to this coordinator. Verdicts are not sent before that."""
        return self.members <= self._member_states.keys()

    def verdict(self) -> GroupVerdict:
        """Return the current verdict. Its number rises if it differs from the last one."""
        current = self._build_verdict()
        if current != self._last_verdict:
            self._last_verdict = replace(current, number=current.number + 1)
        return self._last_verdict

    def _kept_keys(self) -> tuple[tuple[SnapshotKey, ...], tuple[SnapshotKey, ...]]:
        """Return the older keys that must stay in memory, and those whose checkpoints must stay."""
        in_memory: tuple[SnapshotKey, ...] = ()
        in_files: tuple[SnapshotKey, ...] = ()
        if self.certifier is not None:
            if self.certifier.anchors_in_files:
                in_files = self.certifier.replays.kept
            else:
                in_memory = self.certifier.replays.kept
        if self.pre_spike is not None:
            in_memory = self.pre_spike.kept

        if self.safe is None:
            return (), in_files
        for_readers = sorted(self._held_keys.difference(in_memory))
        return tuple(key for key in (*in_memory, *for_readers) if key <= self.safe), in_files

    def _build_verdict(self) -> GroupVerdict:
        """Compute the current verdict, with the number of the previous one."""
        safe = self.safe
        certifier = self.certifier
        kept, kept_files = self._kept_keys()

        verified: set[SnapshotKey] = set()
        anchor = None
        replayed_share = 0.0
        if certifier is not None:
            verified = certifier.states.verified & {safe, *kept, *kept_files, *self.checkpoints.persist}
            replayed_share = certifier.replays.replayed_share
            if certifier.replays.anchor in kept + kept_files:
                anchor = certifier.replays.anchor

        # Nothing is deleted until it is known that the program can continue from the restored state.
        deletable: tuple[SnapshotKey, ...] = ()
        if safe is None or safe != self._restored:
            deletable = self.checkpoints.deletable()

        return GroupVerdict(
            number=self._last_verdict.number,
            safe=self.safe,
            aborted=tuple(sorted(self._aborted)),
            aborted_up_to=self._aborted_up_to,
            steps=GroupSchedule(
                interval=max((member.interval for member in self._member_states.values()), default=0),
                replay_interval=max((member.replay_interval for member in self._member_states.values()), default=0),
                not_before=self._scheduler.not_before,
                extra_step=self._scheduler.extra_step,
            ),
            accepted_step=self._scheduler.accepted_step,
            persist=self.checkpoints.persist,
            wants_files=self.checkpoints.is_write_due,
            in_files=self.checkpoints.newest_checkpoint,
            is_failing=self.checkpoints.is_failing,
            delete=tuple(key for key in deletable if key.step not in self._held_steps and key not in kept_files),
            kept=kept,
            calm=self.pre_spike.kept if self.pre_spike is not None else (),
            kept_files=kept_files,
            anchor=anchor,
            replayed_share=replayed_share,
            verified=tuple(sorted(verified)),
            last_finite=self._last_finite(),
            unlike=self._diverged_key,
        )

    def verdict_for(self, node_id: str) -> GroupVerdict:
        """Return the last verdict, with what concerns only this vault."""
        sharing = self.checkpoints.sharing(node_id)
        if sharing:
            return replace(self._last_verdict, sharing=sharing)
        return self._last_verdict

    @property
    def _safe_step(self) -> int:
        return -1 if self.safe is None else self.safe.step

    def _merge_report(self, report: VaultReport) -> None:
        node_id = report.node_id
        steps = self._scheduler
        if report.safe is not None and (self.safe is None or report.safe > self.safe):
            self._make_safe(report.safe)
        if report.forced_step > steps.accepted_step:
            self._accept_forced_step(report.forced_step)
        if report.extra_step > steps.extra_step:
            steps.extra_step = max(report.extra_step, steps.not_before)

        settled_step = report.settled_step
        if report.accepted_step < steps.accepted_step:  # the vault will take that step after all
            settled_step = min(settled_step, steps.accepted_step - 1)
        undecided = set(filter(self._is_undecided, report.complete | report.seen))
        self._seen |= undecided
        self._unstored |= report.unstored
        steps.newest_step = max([steps.newest_step, settled_step, *(key.step for key in undecided)])

        member = self._member_states.setdefault(node_id, _MemberState())
        member.complete |= undecided & report.complete
        member.digested = frozenset(filter(self._is_undecided, report.digested | member.digested))
        member.settled_step = max(member.settled_step, settled_step)
        member.interval = report.interval
        member.replay_interval = report.replay_interval
        member.lacks_memory = report.is_short
        member.is_spike_free = report.is_calm
        if report.not_finite is not None:
            member.nonfinite_step = report.not_finite

        self.checkpoints.add_report(node_id, report.durable, report.writing)
        if self.certifier is not None:
            room = report.room and self.pre_spike is None
            self.certifier.add_report(
                node_id, ranks=report.ranks, can_keep_anchors=room, digests=report.prints, replays=report.replays
            )

    def _accept_forced_step(self, step: int) -> None:
        """Allow a capture of this step although it was skipped or aborted."""
        self._scheduler.accepted_step = step
        if self._safe_step >= step:
            return
        self._scheduler.not_before = min(self._scheduler.not_before, step)
        self._scheduler.newest_step = step
        self._aborted = {key for key in self._aborted if key.step != step}
        self._aborted_up_to = min(self._aborted_up_to, step - 1)
        for member in self._member_states.values():
            member.settled_step = min(member.settled_step, step - 1)

    def _is_undecided(self, key: SnapshotKey) -> bool:
        is_aborted = key in self._aborted or key.step <= self._aborted_up_to
        return not is_aborted and (self.safe is None or key > self.safe)

    def _decide(self) -> None:
        members = [self._member_states[node_id] for node_id in self.members]
        self._advance_safe_key(set.intersection(*(member.complete for member in members)))
        self._check_unstored(members)
        if self.pre_spike is not None and self.safe is not None:
            is_short = any(member.lacks_memory for member in members)
            is_calm = all(member.is_spike_free for member in members)
            self.pre_spike.advance(self.safe, lacks_memory=is_short, is_spike_free=is_calm)

        files = self.checkpoints
        certifier = self.certifier
        replay_keys = certifier.replays.kept if certifier else ()
        files.decide(self.members, self.safe, self._last_finite(), replay_keys)
        if certifier is not None:
            certified_checkpoint = files.certified if certifier.anchors_in_files else None
            certifier.advance(self.safe, files.retained, certified_checkpoint)
            if (
                certifier.anchors_in_files
                and certifier.replays.passed_steps
                and not (certifier.replays.kept or files.persist)
            ):
                files.is_write_due = True  # replay has no checkpoint to certify

        self._abort_missed(members)

    def _abort_missed(self, members: list[_MemberState]) -> None:
        """Abort the keys that some vault has moved past without completing them."""
        missed = set[SnapshotKey]()
        for key in self._seen:
            if any(key.step <= member.settled_step and key not in member.complete for member in members):
                missed.add(key)
        if missed:
            for key in missed:
                self._abort(key)
            for member in members:
                member.complete -= missed
            self._scheduler.record_failure(max(missed).step, self._safe_step)

        # A key that all members have passed, and that is not safe by now, will never be.
        self._aborted_up_to = max(self._aborted_up_to, min(member.settled_step for member in members))
        self._aborted = {key for key in self._aborted if key.step > self._aborted_up_to}

    def _advance_safe_key(self, complete: set[SnapshotKey]) -> None:
        newest_safe = self.safe
        keep_every = self.retention.every
        # In order: if the replicas differ at one key, a later key does not make up for it.
        for key in sorted(filter(self._is_undecided, complete)):
            if self.certifier is not None and not self.certifier.check_key(key, newest_safe, self.checkpoints.persist):
                self._abort(key)
                continue
            if is_permanent_step(key.step, keep_every):
                self.checkpoints.schedule_write(key)
            if keep_every and newest_safe is not None:
                previous_multiple = (key.step - 1) // keep_every * keep_every
                if previous_multiple > newest_safe.step:
                    self.missed_permanent_steps.append(previous_multiple)
            newest_safe = key

        if newest_safe is not None and newest_safe != self.safe:
            if is_due(newest_safe, self.safe, self.durable_interval):
                self.checkpoints.due_key = newest_safe
            self._make_safe(newest_safe)
            self._scheduler.record_success(newest_safe.step)

    def _check_unstored(self, members: list[_MemberState]) -> None:
        """Compare the keys that cannot become complete, because a rank differs from the one that stores for it."""
        self._unstored &= self._seen
        for key in sorted(self._unstored):
            if all(key in member.digested for member in members):
                if self.certifier is None or self.certifier.check_unstored_key(key, self.safe):
                    self._diverged_key = key
                self._abort(key)

    def _make_safe(self, key: SnapshotKey) -> None:
        self.safe = key
        for key_set in (self._seen, self._aborted, *(member.complete for member in self._member_states.values())):
            key_set.difference_update([other for other in key_set if other <= key])

    def _abort(self, key: SnapshotKey) -> None:
        self._seen.discard(key)
        self._aborted.add(key)

    def _last_finite(self) -> SnapshotKey | None:
        writes_checkpoints = self.durable_interval is not None or self.has_files
        if self.safe is None or not writes_checkpoints or not self.has_all_reports:
            return None
        if all(self._member_states[node_id].nonfinite_step > self.safe.step for node_id in self.members):
            return self.safe
        return None
