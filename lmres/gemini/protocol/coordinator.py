"""Decide which step the whole group can restore, and which snapshot buffers may be overwritten.

One vault of the group runs the ``Coordinator``, a state machine without I/O. Every vault sends it a ``VaultReport``
about its snapshots, and all vaults receive the same ``GroupVerdict``. Reports only add information, and each verdict
replaces the previous one, so both may be delayed, lost, duplicated or reordered.

A key is *aborted* if some vault will never complete it. A buffer may be overwritten only if
``GroupVerdict.is_reusable`` allows it, so every vault always holds the newest safe key. The package's README explains
why the coordinator backs off after aborted keys.

Some steps, such as the last one, need a forced snapshot. All workers block at that step, and their vaults report it.
The coordinator then *accepts* the step, even if it was skipped or aborted before. Workers capture the step only after
receiving that verdict, so no older verdict can abort it.

``certify`` compares the snapshots of replicas before a key becomes safe, and ``durable`` schedules the checkpoints.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from lmres.gemini.protocol.certify import Certifier, ReplayResult, StateDigest
from lmres.gemini.protocol.durable import CheckpointScheduler, SharedPartWriters, WriteStatus, is_due
from lmres.gemini.protocol.first_placement import FirstPlacement
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.pre_spike import PreSpikeCheckpoint, PreSpikeKeys
from lmres.gemini.protocol.replay_pace import ReplayPace
from lmres.gemini.protocol.retention import Retention, is_permanent_step

MAX_MARGIN = 4096
"""The longest backoff after aborted keys, in steps."""
_TOLERATED_MISSES = 2
"""The number of aborts before the backoff starts.

A single skipped capture aborts two keys: the key that one vault missed, and the key that the other vaults then miss.
"""
_SUCCESSES_TO_HALVE_MARGIN = 8
"""The number of consecutive safe keys after which the backoff margin is halved."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VaultReport:
    """A vault's report to the coordinator about its snapshots in the current generation.

    Attributes:
        complete: The keys that are sealed for all local ranks and have all required peer copies.
        seen: The keys of which the vault has at least one sealed snapshot.
        settled_step: Keys of this generation up to this step are either in ``complete`` or never will be. It stays
            below any key that is still being replicated.
        durable: The keys whose checkpoint files are complete for all local ranks, excluding keys that are set aside.
        ranks: The vault's local ranks.
        prints: The digests of the local snapshots from the safe key onward, by key and rank.
        shards: The ``shard_id`` of each sealed key, if the coordinator places the peer copies.
        digested: The keys for which every local rank has a digest or a checksum of its shared part.
        unstored: The keys in ``digested`` at which a rank differs from the replica that stores its shared part.
        replays: Each rank with its newest replay result.
        room: Whether the vault has memory for the anchor and its candidate.
        is_short: Whether the memory budget lacks the two extra buffers that ``PreSpikeKeys`` needs.
        is_calm: Whether no local rank has reported the start of a loss spike.
        step_before_spike: The last good step before the latest spike that a local rank has reported, or 0.
        interval: The snapshot interval that the workers request, or 0.
        replay_interval: The number of steps between two replays that the workers request, or 0.
        spares_fast_link: Whether a worker has found that copies on the fastest network slow training too much.
        safe: The newest safe key that any coordinator has announced to this vault.
        not_finite: The first step at which a local rank had non-finite parameters.
        forced_step: The newest step at which a local worker forces a snapshot.
        accepted_step: The newest ``GroupVerdict.accepted_step`` that the vault has received.
        extra_step: The newest step that a worker has requested to make up for a missed capture.
        writing: The status of checkpoint writes, or None without a checkpoint directory.
    """

    node_id: str
    complete: frozenset[SnapshotKey] = frozenset()
    seen: frozenset[SnapshotKey] = frozenset()
    settled_step: int = -1
    durable: frozenset[SnapshotKey] = frozenset()
    ranks: tuple[int, ...] = ()
    prints: Mapping[SnapshotKey, Mapping[int, StateDigest]] = field(default_factory=dict)
    shards: tuple[tuple[SnapshotKey, str], ...] = ()
    digested: frozenset[SnapshotKey] = frozenset()
    unstored: frozenset[SnapshotKey] = frozenset()
    replays: tuple[tuple[int, ReplayResult], ...] = ()
    room: bool = False
    is_short: bool = False
    is_calm: bool = True
    step_before_spike: int = 0
    interval: int = 0
    replay_interval: int = 0
    spares_fast_link: bool = False
    safe: SnapshotKey | None = None
    not_finite: int | None = None
    forced_step: int = -1
    accepted_step: int = -1
    extra_step: int = 0
    writing: WriteStatus | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupSchedule:
    """The steps at which all ranks capture a snapshot or replay. Each vault forwards the schedule to its workers.

    Attributes:
        interval: The longest snapshot interval that any rank requests, or 0 before the first request.
        replays: The pace for the longest replay interval that any rank requests, or None before the first request.
        not_before: The earliest step that may be captured.
        extra_step: An additional step to capture because a rank has missed a capture, or 0.
        spares_fast_link: Whether periodic copies use the store's network, because any rank requests that.
    """

    interval: int = 0
    replays: ReplayPace | None = None
    not_before: int = 0
    extra_step: int = 0
    spares_fast_link: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupVerdict:
    """The coordinator's decision, which it sends to all vaults.

    Attributes:
        number: The sequence number. The verdict with the highest number applies.
        safe: The newest key that is complete in all vaults.
        aborted: Keys newer than ``safe`` that will never be complete.
        aborted_up_to: All keys newer than ``safe`` up to this step are aborted too.
        steps: The capture schedule for the workers.
        accepted_step: The newest step at which workers have forced a snapshot.
        persist: The last two keys scheduled for a checkpoint, because a vault may lag that far behind. They stay in
            memory until they are written.
        wants_files: Whether a checkpoint is due, so that vaults must report the digests needed to schedule it.
        sharing: The receiver's ranks that persist these keys without their shared part, each with the rank that writes
            it instead. Differs between vaults.
        placement_revision: Counts the coordinator's placements of peer copies, so that each causes a new verdict.
        holders: The nodes that hold the receiver's peer copies, or None if the coordinator has not placed them. Differs
            between vaults.
        in_files: The newest key that all vaults have persisted.
        is_failing: Whether a later checkpoint write has failed.
        delete: The keys whose checkpoints are no longer needed, or will never be complete.
        failed: The recent keys whose checkpoints will never be complete.
        kept: The keys that must not be overwritten even if they are older than ``safe``.
        calm: The keys that ``PreSpikeKeys`` retains.
        before_spike: The key whose checkpoint is kept because a loss spike has followed it.
        kept_files: The keys whose checkpoints are retained for replay.
        anchor: The key in ``kept`` or ``kept_files`` that replay has certified.
        replayed_share: The fraction of the model that replay has compared.
        verified: The safe, kept and persisted keys whose replicas agree.
        last_finite: The safe key, if every vault has had non-finite parameters since. It is persisted, and its
            checkpoint is retained.
        unlike: The newest key at which ranks with a deduplicated shared part differed while training continued.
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
    placement_revision: int = 0
    holders: tuple[str, ...] | None = None
    in_files: SnapshotKey | None = None
    is_failing: bool = False
    delete: tuple[SnapshotKey, ...] = ()
    failed: tuple[SnapshotKey, ...] = ()
    kept: tuple[SnapshotKey, ...] = ()
    calm: tuple[SnapshotKey, ...] = ()
    before_spike: SnapshotKey | None = None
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
        """Return whether a buffer that holds this key may be overwritten.

        That is the case if the buffer is empty (None), or the key is aborted, or it is older than ``safe`` and not in
        ``kept``.
        """
        if key is None:
            return True
        is_superseded = self.safe is not None and key < self.safe and key not in self.kept
        return is_superseded or self.is_aborted(key)


@dataclass(slots=True)
class _MemberState:
    """The accumulated ``VaultReport`` contents of one vault."""

    complete: set[SnapshotKey] = field(default_factory=set)
    digested: frozenset[SnapshotKey] = frozenset()
    settled_step: int = -1
    nonfinite_step: int = -1
    lacks_memory: bool = False
    is_spike_free: bool = True
    step_before_spike: int = 0
    interval: int = 0
    replay_interval: int = 0
    spares_fast_link: bool = False


@dataclass(slots=True)
class _StepScheduler:
    """Tracks the steps that the coordinator announces, and backs off exponentially when keys are aborted.

    Attributes:
        newest_step: The newest step that any vault has reported.
        margin: The number of steps to skip after ``newest_step`` before the next capture.
        misses: The number of aborts since the last safe key.
        successes: The number of safe keys since the last abort or the last halving of the margin.
    """

    newest_step: int
    not_before: int = 0
    extra_step: int = 0
    accepted_step: int = -1
    margin: int = 0
    misses: int = 0
    successes: int = 0

    def record_success(self, step: int) -> None:
        """Record that a step has become safe, which may shorten the backoff."""
        self.misses = 0
        self.successes += 1
        if self.successes >= _SUCCESSES_TO_HALVE_MARGIN:
            self.margin = self.margin // 2
            self.successes = 0
        self._back_off(step)

    def record_failure(self, step: int, safe_step: int) -> None:
        """Record that a step was aborted, which may lengthen the backoff."""
        if step < self.not_before:
            return  # the step was captured before its vault received ``not_before``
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
    """Computes the verdict for the vaults of one generation from their reports.

    Attributes:
        members: The node ids of the group's vaults.
        safe: The newest safe key, initially the restored key.
        durable_interval: The number of steps between two checkpoints, or None.
        retention: The rules for which checkpoints to keep.
        has_files: Whether there is a checkpoint directory, even if ``durable_interval`` is None.
        certifier: The corruption checks, or None if they are disabled.
        pre_spike: The keys retained for a rollback after a loss spike, or None if that is disabled.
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
        self.placement = FirstPlacement()
        self.missed_permanent_steps: list[int] = []
        """The multiples of ``keep_every`` that never became safe. The caller removes them after reporting them."""
        self._spike_checkpoint = PreSpikeCheckpoint()
        self._restored = self.safe
        self._member_states: dict[str, _MemberState] = {}
        self._scheduler = _StepScheduler(newest_step=self._safe_step)
        self._replay_pace: ReplayPace | None = None
        self._replayed_step = self._safe_step  # the newest step at which any rank has replayed
        self._seen: set[SnapshotKey] = set()
        self._unstored: set[SnapshotKey] = set()
        self._aborted: set[SnapshotKey] = set()
        self._aborted_up_to = -1
        self._diverged_key: SnapshotKey | None = None
        self._held_keys: frozenset[SnapshotKey] = frozenset()
        self._held_steps: frozenset[int] = frozenset()
        self._last_verdict = GroupVerdict()

    def add_reports(self, *reports: VaultReport) -> GroupVerdict:
        """Merge vault reports and return the resulting verdict. Reports from outside the group are ignored.

        Each call iterates over all members, so a large group should pass its reports in batches.
        """
        valid = [report for report in reports if report.node_id in self.members]
        for report in valid:
            self._merge_report(report)
        self.placement.add_reports({report.node_id: dict(report.shards) for report in valid})
        if valid and self.has_all_reports:
            self._decide()
        return self.verdict()

    def hold(self, keys: frozenset[SnapshotKey], steps: frozenset[int]) -> None:
        """Retain the snapshots of ``keys`` and the checkpoints of ``steps`` for readers. Replaces earlier holds."""
        self._held_keys = keys
        self._held_steps = steps

    @property
    def has_all_reports(self) -> bool:
        """Whether every member has reported to this coordinator. Verdicts are not sent before that."""
        return self.members <= self._member_states.keys()

    def verdict(self) -> GroupVerdict:
        """Return the current verdict, with a new sequence number if it has changed."""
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
            deletable = tuple(key for key in self.checkpoints.deletable() if not self._spike_checkpoint.keeps(key))

        return GroupVerdict(
            number=self._last_verdict.number,
            safe=self.safe,
            aborted=tuple(sorted(self._aborted)),
            aborted_up_to=self._aborted_up_to,
            steps=GroupSchedule(
                interval=max((member.interval for member in self._member_states.values()), default=0),
                replays=self._replay_pace,
                not_before=self._scheduler.not_before,
                extra_step=self._scheduler.extra_step,
                spares_fast_link=any(member.spares_fast_link for member in self._member_states.values()),
            ),
            accepted_step=self._scheduler.accepted_step,
            persist=self.checkpoints.persist,
            placement_revision=self.placement.revision,
            wants_files=self.checkpoints.is_write_due,
            in_files=self.checkpoints.newest_checkpoint,
            is_failing=self.checkpoints.is_failing,
            delete=tuple(key for key in deletable if key.step not in self._held_steps and key not in kept_files),
            failed=self.checkpoints.failed(),
            kept=kept,
            calm=self.pre_spike.kept if self.pre_spike is not None else (),
            before_spike=self._spike_checkpoint.key,
            kept_files=kept_files,
            anchor=anchor,
            replayed_share=replayed_share,
            verified=tuple(sorted(verified)),
            last_finite=self._last_finite(),
            unlike=self._diverged_key,
        )

    def verdict_for(self, node_id: str) -> GroupVerdict:
        """Return the last verdict with ``sharing`` and ``holders`` filled in for the given vault."""
        sharing = self.checkpoints.sharing(node_id)
        holders = None if self.placement.holders is None else self.placement.holders.get(node_id)
        if sharing or holders is not None:
            return replace(self._last_verdict, sharing=sharing, holders=holders)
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
        if report.accepted_step < steps.accepted_step:  # the vault will still capture the forced step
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
        member.spares_fast_link = report.spares_fast_link
        member.lacks_memory = report.is_short
        member.is_spike_free = report.is_calm
        member.step_before_spike = report.step_before_spike
        if report.not_finite is not None:
            member.nonfinite_step = report.not_finite
        self._replayed_step = max([self._replayed_step, *(result.step for _, result in report.replays)])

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
        """Update the safe key, the retained keys, the checkpoint schedule, the aborted keys and the replay pace."""
        members = [self._member_states[node_id] for node_id in self.members]
        self._advance_safe_key(set.intersection(*(member.complete for member in members)))
        self._check_unstored(members)
        is_calm = all(member.is_spike_free for member in members)
        step_before_spike = max(member.step_before_spike for member in members)
        self._spike_checkpoint.advance(self.checkpoints.retained, step_before_spike, is_spike_free=is_calm)
        if self.pre_spike is not None and self.safe is not None:
            is_short = any(member.lacks_memory for member in members)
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
        self._pace_replays(max(member.replay_interval for member in members))

    def _pace_replays(self, interval: int) -> None:
        """Continue the rotation of replays with the requested interval. 0 means that no rank has requested one."""
        if not interval:
            return
        if self._replay_pace is None:
            self._replay_pace = ReplayPace(interval)
        else:
            self._replay_pace = self._replay_pace.with_interval(interval, after_step=self._replayed_step)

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

        # If all vaults have moved past a key and it is not safe yet, it never will be.
        self._aborted_up_to = max(self._aborted_up_to, min(member.settled_step for member in members))
        self._aborted = {key for key in self._aborted if key.step > self._aborted_up_to}

    def _advance_safe_key(self, complete: set[SnapshotKey]) -> None:
        """Check the keys that are complete in all vaults, and make the newest key that passes safe."""
        newest_safe = self.safe
        keep_every = self.retention.every
        # Check every key in order: agreement at a later key must not hide an earlier mismatch.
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
        """Check and abort the keys at which a rank differs from the replica that stores its shared part."""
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
        """Return the safe key if it must be persisted because all vaults have had non-finite parameters since."""
        writes_checkpoints = self.durable_interval is not None or self.has_files
        if self.safe is None or not writes_checkpoints or not self.has_all_reports:
            return None
        if all(self._member_states[node_id].nonfinite_step > self.safe.step for node_id in self.members):
            return self.safe
        return None
