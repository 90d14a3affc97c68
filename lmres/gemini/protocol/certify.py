"""Detect silent data corruption by checking that replicas hold the same state and compute the same results.

Vaults and workers report digests, and the coordinator compares them here, without any I/O. The *state check* compares
the shared parts of snapshots, and the *replay check* compares the results of recomputed modules. The package's README
explains why both are needed, how replicas are discovered, and when a key is certified. Ranks that have never agreed
with another rank are reported as uncovered, and are never blamed.

The checks collect the evidence about a mismatch, and ``lmres.scout.corruption.judge`` decides what it means. Corruption
becomes a finding. A mismatch that the program itself causes ends the comparison of the states, or of that module.

Replay divides the model into *model parts* and recomputes one at a time. Results are compared only among ranks that
have agreed on that model part before, because a module may hold rank-specific values. A replay with *generated*
parameters does not depend on the training state, so it is compared across all ranks that have the model part, even
under pure FSDP. Pipeline stages have different model parts, and each stage cycles through its own.
"""

import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.scout.corruption.blame import PASSES_TO_CLEAR, blame_after_repeat
from lmres.scout.corruption.consensus import Groups, group_by_value, majority_vote
from lmres.scout.corruption.judge import (
    NOT_FINITE,
    Digests,
    Mismatch,
    ProgramCause,
    Verdict,
    judge,
    trusted_after_state_mismatch,
)
from lmres.scout.corruption.program_changes import ProgramChanges

CheckKind = Literal["state", "replay", "once", "again", "cleared"]
"""The kind of a finding.

- ``state``, ``replay``: replicas differ in the state check or in the replay check.
- ``once``: two runs of a replay gave different results on the same rank.
- ``again``: the replicas agree after repeating a step, which reveals the rank that was wrong the first time.
- ``cleared``: a model part that differed in an earlier generation has passed twice.
"""

_MAX_KEYS = 16
_MAX_PENDING_REPLAYS = 3
_MAX_STORED_REPLAYS = 256
"""The number of replay steps that can wait for the first snapshot, which shows which ranks are replicas."""
_PROGRAM_CAUSE = "which points to the program rather than a hardware fault"
_STATE_PATTERNS: Mapping[ProgramCause | None, str] = {
    "shards": "several shards differ from their replicas at once",
    "all_differ": "all replicas differ from each other",
    "reproduced": "replicas differ in the same way as before",
}
_ReplicaSets: TypeAlias = tuple[frozenset[int], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class StateDigest:
    """The digest of the shared part of one rank's snapshot, as input to the state check.

    Attributes:
        layout: Identifies the tensors, the shards and the machine type. Only ranks with equal layouts can be replicas.
        digest: The part's digest. It is ``NOT_FINITE`` if non-finite parameters prevented the snapshot, and empty if
            the rank's host stores no part that matches ``checksum``.
        finite: Whether all values in the shared part are finite.
        checksum: The worker's checksum of the part, if the replicas on its host store the part only once.
        changes: The program's actions that may legitimately make replicas differ.
    """

    layout: str
    digest: str
    finite: bool = True
    checksum: str = ""
    changes: ProgramChanges = field(default_factory=ProgramChanges)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayResult:
    """The result of recomputing one model part on one rank.

    Attributes:
        step: The step after which the replay ran.
        part: The index of the model part.
        parts: The number of model parts on this rank.
        what: Describes the module, its parameters, the shapes and the machine type. Only results with equal
            descriptions are compared. Empty if this rank cannot recompute the model part.
        digest: The digest of the computed result.
        steady: Whether two runs gave the same result.
        share: The fraction of the rank's parameters that the model part represents.
        is_generated: Whether the replay used generated parameters instead of the trained ones.
    """

    step: int
    part: int
    parts: int
    what: str
    digest: str
    steady: bool = True
    share: float = 0.0
    is_generated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaMismatch:
    """A finding of a corruption check.

    Attributes:
        groups: The compared ranks, grouped by digest, with the largest group first.
        ranks: For ``again``, the ranks that were wrong. For ``once``, the ranks with two different results. For
            ``state``, the ranks that are non-finite while their replicas are finite.
        what: The ``ReplayResult.what`` of the affected model part, for findings of the replay check.
        trusted: The newest key that this finding does not make suspect, or None.
        then: For ``again``, the origin of the key at which the ranks first differed.
    """

    check: CheckKind
    key: SnapshotKey
    groups: Groups
    ranks: tuple[int, ...] = ()
    what: str = ""
    trusted: SnapshotKey | None = None
    then: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckCoverage:
    """The ranks that a corruption check covers. Reported whenever the coverage changes.

    Attributes:
        ranks: The ranks that are compared.
        uncovered: The ranks that have no replica to compare with.
        reason: Why the coverage has shrunk, or an empty string.
    """

    check: Literal["state", "replay"]
    ranks: tuple[int, ...]
    uncovered: tuple[int, ...]
    reason: str = ""


@dataclass(slots=True)
class _RankCoverage:
    """Tracks how much of one rank's model the replay check has compared.

    Attributes:
        compared_mask: One bit per model part, set if the part's latest replay matched that of another rank.
        share: The sum of ``ReplayResult.share`` over the model parts in ``compared_mask``.
        last_match_steps: For each model part, the last step at which its replay matched.
    """

    num_parts: int
    compared_mask: int = 0
    share: float = 0.0
    last_match_steps: dict[int, int] = field(default_factory=dict)

    def record(self, replayed: ReplayResult, *, is_compared: bool) -> None:
        if is_compared:
            self.last_match_steps[replayed.part] = replayed.step
        part_bit = 1 << replayed.part
        was_compared = bool(self.compared_mask & part_bit)
        if was_compared != is_compared:
            self.compared_mask ^= part_bit
            self.share += replayed.share if is_compared else -replayed.share


@dataclass(slots=True, kw_only=True)
class CheckHistory:
    """The knowledge that the corruption checks carry over from one generation to the next.

    Attributes:
        tied_mismatch: The key and the per-rank digests of a state mismatch that had no majority.
        last_mismatch: The same for the last state mismatch of any kind. If these digests recur, the program is the
            cause.
        has_recurred: Whether the same ranks differed in the last two generations, the second time at an earlier step.
        were_equal: Whether the replicas agreed until the generation ended.
        suspect_part: The ``part_name`` of the model part whose replay differed, or an empty string.
        suspect_step: The step after which that replay ran.
        suspect_ranks: The ranks compared in that replay. Another pipeline stage may have a model part of the same name.
        origin: The origin of the generation that exported this history.
        passed_steps: The progress of that generation's replay pass: the step at which each model part last passed,
            keyed by the number of parts and the part's index.
        candidate: The key that this replay pass was about to certify.
        agreed_ranks: For each model part, the ranks that have agreed before and must therefore keep agreeing.
        cluster_ids: For each model part with generated parameters, a cluster id per rank. Ranks that have agreed share
            an id. There can be several clusters, because a module's result may depend on its rank within a group.
        excluded_ranks: For each model part, the ranks that have never agreed with another rank.
        mismatch_nodes: For each model part, the ranks that differed, with the node on which each ran at the time.
        excluded_parts: The model parts that are no longer compared, because the program makes them differ.
    """

    tied_mismatch: tuple[SnapshotKey, dict[int, str]] | None = None
    last_mismatch: tuple[SnapshotKey, dict[int, str]] | None = None
    has_recurred: bool = False
    were_equal: bool = False
    suspect_part: str = ""
    suspect_step: int = 0
    suspect_ranks: frozenset[int] = frozenset()
    origin: int = -1
    passed_steps: dict[tuple[int, int], int] = field(default_factory=dict)
    candidate: SnapshotKey | None = None
    agreed_ranks: dict[str, frozenset[int]] = field(default_factory=dict)
    cluster_ids: dict[str, dict[int, int]] = field(default_factory=dict)
    excluded_ranks: dict[str, frozenset[int]] = field(default_factory=dict)
    mismatch_nodes: dict[str, dict[int, str]] = field(default_factory=dict)
    excluded_parts: set[str] = field(default_factory=set)


@dataclass(slots=True)
class _VaultGroup:
    """The vaults whose ranks are compared, and the check results that have not been sent to the agent yet.

    Attributes:
        members: The node ids of the vaults.
        anchor_space: For each node, whether it can keep the anchor and the next candidate.
    """

    members: frozenset[str]
    ranks_by_node: dict[str, frozenset[int]] = field(default_factory=dict)
    anchor_space: dict[str, bool] = field(default_factory=dict)
    findings: list[ReplicaMismatch] = field(default_factory=list)
    coverage: list[CheckCoverage] = field(default_factory=list)

    @property
    def ranks(self) -> frozenset[int]:
        return frozenset().union(*self.ranks_by_node.values())

    def report_coverage(self, check: Literal["state", "replay"], ranks: frozenset[int], reason: str = "") -> None:
        """Queue a report that a check covers exactly the given ranks."""
        uncovered = tuple(sorted(self.ranks - ranks))
        self.coverage.append(CheckCoverage(check=check, ranks=tuple(sorted(ranks)), uncovered=uncovered, reason=reason))

    @property
    def can_keep_anchors(self) -> bool:
        return all(self.anchor_space.get(member, False) for member in self.members)


@dataclass(kw_only=True, eq=False)
class Certifier:
    """Runs the state check and the replay check for the coordinator of one generation.

    Attributes:
        members: The node ids of the group's vaults.
        origin: The origin of the keys that this generation captures.
        base: The restored key. None if there is none, or if it was captured with a different world size.
        is_base_certified: Whether the restored key was an anchor.
        is_replacement: Whether an earlier coordinator of this generation died. Its knowledge is lost, so there is no
            base.
        rejects_mismatches: Whether a key whose replicas differ is prevented from becoming safe.
        anchors_in_files: Whether the anchor and its candidate are checkpoints instead of snapshots in memory.
        history: The previous generation's ``export_history``.
    """

    members: frozenset[str]
    origin: int
    base: SnapshotKey | None = None
    is_base_certified: bool = False
    is_replacement: bool = False
    rejects_mismatches: bool = True
    anchors_in_files: bool = False
    history: CheckHistory = field(default_factory=CheckHistory)

    def __post_init__(self) -> None:
        group = _VaultGroup(self.members)
        self.group = group
        self.replays = _ReplayCheck(
            group, self.history, origin=self.origin, base=self.base, is_base_certified=self.is_base_certified
        )
        self.states = _StateCheck(
            group,
            self.history,
            base=self.base,
            rejects_mismatches=self.rejects_mismatches,
            choose_trusted=self.replays.trusted_after_state_mismatch,
        )
        # Without this reset, a program that never replays would keep its restored checkpoint forever.
        if self.anchors_in_files and not self.replays.passed_steps:
            self.replays.candidate = None

    def add_report(
        self,
        node_id: str,
        *,
        ranks: Iterable[int],
        can_keep_anchors: bool,
        digests: Mapping[SnapshotKey, Mapping[int, StateDigest]],
        replays: Iterable[tuple[int, ReplayResult]],
    ) -> None:
        """Record the digests and replay results from one vault's report.

        Args:
            node_id: The vault's node.
            ranks: The vault's local ranks.
            can_keep_anchors: Whether the vault has memory for the anchor and the next candidate.
            digests: The digests of the shared parts, by key and rank.
            replays: Pairs of a rank and its newest replay result.
        """
        self.group.ranks_by_node[node_id] = frozenset(ranks)
        self.group.anchor_space[node_id] = can_keep_anchors or self.anchors_in_files

        for key, digests_by_rank in digests.items():
            if key.origin == self.origin or key == self.base:
                self.states.digests.setdefault(key, {}).update(digests_by_rank)
        self.states.digests = dict(sorted(self.states.digests.items())[-_MAX_KEYS:])

        for rank, replayed in replays:
            if replayed.step > self.replays.last_compared_step:
                self.replays.pending.setdefault(replayed.step, {}).setdefault(rank, replayed)
        self.replays.pending = dict(sorted(self.replays.pending.items())[-_MAX_STORED_REPLAYS:])

    def check_key(self, key: SnapshotKey, safe: SnapshotKey | None, persisting: Collection[SnapshotKey] = ()) -> bool:
        """Compare the replicas at a complete key, and return whether the key may become safe.

        Args:
            key: The key to check.
            safe: The current safe key.
            persisting: The keys that are scheduled for a checkpoint, and must keep their certified status.
        """
        knew_replicas = self.states.knows_replicas
        is_allowed = self.states.check_key(key, safe, (*self.replays.kept, *self.replays.available_keys, *persisting))
        if self.is_replacement and not knew_replicas and self.states.knows_replicas:
            # Skip earlier replays, because some ranks reported theirs to the coordinator that died.
            self.replays.last_compared_step = key.step
            self.replays.pending = {step: results for step, results in self.replays.pending.items() if step > key.step}
        return is_allowed

    def check_unstored_key(self, key: SnapshotKey, safe: SnapshotKey | None) -> bool:
        """Check a key at which a rank differs from the local replica that stores its shared part.

        Replica sets are never learned from such a key, because a checksum cannot be compared with every digest.

        Returns:
            Whether training continues although the ranks differ.
        """
        return not self.states.knows_replicas or self.check_key(key, safe)

    def advance(
        self, safe: SnapshotKey | None, files: Collection[SnapshotKey] = (), certified: SnapshotKey | None = None
    ) -> None:
        """Update the anchor and compare pending replays. The coordinator calls this after new reports.

        Args:
            safe: The current safe key.
            files: The complete checkpoints that are not scheduled for deletion.
            certified: The newest checkpoint that a vault reports as certified by replay.
        """
        states = self.states
        states.find_not_finite(safe)

        is_in_buffers = safe is not None and (self.is_replacement or safe == self.base or safe.origin == self.origin)
        if self.anchors_in_files:
            available_keys = files
        elif safe is not None and is_in_buffers:
            available_keys = (*self.replays.kept, safe)
        else:
            available_keys = self.replays.kept
        self.replays.update_anchor([key for key in available_keys if key not in states.mismatches], certified)

        if safe is None:
            return
        awaits_replica_sets = self.is_replacement and states.replica_sets is None  # the next key reveals them
        if not states.mismatches and not awaits_replica_sets:
            self.replays.compare(safe, states.replica_sets)
        states.digests = {key: digests for key, digests in states.digests.items() if key >= safe or key == self.base}

    def export_history(self) -> CheckHistory:
        """Return the knowledge to pass to the next generation's ``Certifier``."""
        first_mismatch = min(self.states.mismatches.items(), default=None)
        tied_mismatch = self.history.tied_mismatch
        if first_mismatch is not None:
            _, digests = first_mismatch
            if not majority_vote(group_by_value(digests)).attributed:
                tied_mismatch = first_mismatch

        is_equal = self.states.has_passed and bool(self.states.replica_sets) and first_mismatch is None
        part, step, ranks = self.replays.suspected
        return replace(
            self.history,
            tied_mismatch=tied_mismatch,
            last_mismatch=first_mismatch or self.history.last_mismatch,
            has_recurred=first_mismatch is not None and self.states.is_deferring,
            were_equal=self.states.were_equal or (is_equal and not self.states.is_deferring),
            suspect_part=part,
            suspect_step=step,
            suspect_ranks=ranks,
            origin=self.origin,
            # The candidate survives a restart only if it is a checkpoint.
            passed_steps=self.replays.passed_steps if self.anchors_in_files else {},
            candidate=self.replays.candidate,
        )


class _StateCheck:
    """Compares the digests of the replicas' shared parts.

    Args:
        group: The compared vaults. Findings and coverage changes are queued there.
        history: The knowledge from earlier generations.
        base: The restored key, from which the replica sets are learned if it is given.
        rejects_mismatches: Whether a key whose replicas differ is prevented from becoming safe.
        choose_trusted: Returns the key to restore after a mismatch, given the safe key and the compared replicas.

    Attributes:
        replica_sets: The sets of ranks that must agree. None until they are learned, and empty if nothing is compared.
        were_equal: Whether the replicas agreed before the restart, and no newer key has passed the check since.
        is_deferring: Whether a mismatching key was rejected without a finding, until a later step is repeated.
    """

    def __init__(
        self,
        group: _VaultGroup,
        history: CheckHistory,
        *,
        base: SnapshotKey | None,
        rejects_mismatches: bool,
        choose_trusted: Callable[[SnapshotKey | None, frozenset[int]], SnapshotKey | None],
    ) -> None:
        self._group = group
        self._history = history
        self._base = base
        self._rejects_mismatches = rejects_mismatches
        self._choose_trusted = choose_trusted
        self.replica_sets: _ReplicaSets | None = None
        self.verified: set[SnapshotKey] = set()  # the recent keys whose replicas agree
        self.mismatches: dict[SnapshotKey, dict[int, str]] = {}
        self.digests: dict[SnapshotKey, dict[int, StateDigest]] = {}
        self.were_equal = base is not None and history.were_equal
        self.has_passed = False
        self.is_deferring = False
        self._changes_when_equal: dict[int, ProgramChanges] = {}  # by rank, at the last key whose replicas agreed

    @property
    def knows_replicas(self) -> bool:
        """Whether the replica sets are known, or can be learned from the restored key."""
        return self.replica_sets is not None or self._base is not None

    def check_key(self, key: SnapshotKey, safe: SnapshotKey | None, kept: Collection[SnapshotKey]) -> bool:
        """Compare the replicas at a key, and return whether the key may become safe.

        Args:
            key: The key to check.
            safe: The current safe key.
            kept: Older keys that must not be dropped from ``verified``.
        """
        if key in self.mismatches:
            return not self._rejects_mismatches

        if self.replica_sets is None and self._base is not None:
            base_digests = self.digests.get(self._base, {})
            covered = self._learn_replica_sets(base_digests, by_layout=False)
            if covered == self._group.ranks and all(entry.finite for entry in base_digests.values()):
                self.verified.add(self._base)
        reported = _fill_missing_digests(self.digests.get(key, {}))
        if self.replica_sets is None and reported:
            self._learn_replica_sets(reported, by_layout=True)

        replicas = list(self._comparable_groups(reported))
        unequal = [group for group in replicas if len({reported[rank].digest for rank in group}) > 1]
        if not unequal:
            self._on_match(key, reported, replicas, kept)
            return True
        shards = [{rank: reported[rank].digest for rank in group} for group in unequal]
        return self._on_mismatch(key, shards, safe)

    def _on_match(
        self,
        key: SnapshotKey,
        reported: Mapping[int, StateDigest],
        replicas: list[list[int]],
        kept: Collection[SnapshotKey],
    ) -> None:
        """Record that all replicas agree at a key, and certify the key if the comparison covers every rank.

        Args:
            key: The compared key.
            reported: The key's digests, by rank.
            replicas: The groups of ranks that were compared.
            kept: Older keys that must not be dropped from ``verified``.
        """
        self._changes_when_equal |= {rank: entry.changes for rank, entry in reported.items()}
        if replicas and key != self._base:
            self.were_equal = False
            self.has_passed = True
        self._split_by_layout(reported)

        uncovered = self._group.ranks - frozenset().union(*replicas)
        if replicas and not uncovered and all(reported[rank].finite for rank in self._group.ranks):
            recent_keys = sorted(self.verified)[-_MAX_KEYS:]
            self.verified = {*recent_keys, *self.verified.intersection(kept), key}
        self._resolve_tie(key, {rank: reported[rank] for group in replicas for rank in group})

    def find_not_finite(self, safe: SnapshotKey | None) -> None:
        """Report a mismatch where non-finite values prevented a snapshot on some replicas but not on all."""
        for key in sorted(key for key in self.digests if safe is None or key > safe):
            reported = _fill_missing_digests(self.digests[key])
            if not self._group.ranks <= reported.keys():
                continue
            for group in self._comparable_groups(reported):
                if any(reported[rank].changes.holds_nonfinite for rank in group):
                    continue  # replicas accept a new mask at different steps, so all of them may hold the same values
                digests = {rank: reported[rank].digest for rank in group}
                if NOT_FINITE in digests.values() and len(set(digests.values())) > 1 and key not in self.mismatches:
                    self._on_mismatch(key, [digests], safe)

    def _on_mismatch(self, key: SnapshotKey, shards: Sequence[dict[int, str]], safe: SnapshotKey | None) -> bool:
        """Carry out the verdict on the first of the shards that differ. Return whether the key may become safe."""
        digests = shards[0]
        verdict = judge(self._collect_evidence(key, shards))
        if verdict.cause == "actions":
            self._stop_comparing(f"before {key} {verdict.action}")
            return True
        if verdict.result == "program":
            self._stop_comparing(f"at {key} {_STATE_PATTERNS[verdict.cause]}, {_PROGRAM_CAUSE}")
            return True
        if verdict.result == "deferred":
            self.is_deferring = True
            return False

        is_first = not self.mismatches
        self.mismatches[key] = digests
        if is_first:
            not_finite = tuple(sorted(rank for rank in digests if digests[rank] == NOT_FINITE))
            trusted = self._choose_trusted(safe, frozenset(digests))
            self._group.findings.append(
                ReplicaMismatch(check="state", key=key, groups=verdict.groups, ranks=not_finite, trusted=trusted)
            )
        return not self._rejects_mismatches

    def _collect_evidence(self, key: SnapshotKey, shards: Sequence[dict[int, str]]) -> Mismatch:
        history = self._history
        reported = self.digests[key]
        earlier_changes = self._changes_when_equal
        earlier_mismatches = filter(None, (history.tied_mismatch, history.last_mismatch))

        unrepeated = None
        if history.last_mismatch is not None and self._rejects_mismatches:
            last_key, last_digests = history.last_mismatch
            if last_key.origin == history.origin and key.step < last_key.step:
                unrepeated = last_digests
        return Mismatch(
            digests=shards[0],
            other_shards=shards[1:],
            changes=[reported[rank].changes.since(earlier_changes.get(rank, ProgramChanges())) for rank in shards[0]],
            follows_resume=self.were_equal,
            attempts=[digests for earlier_key, digests in earlier_mismatches if earlier_key.step == key.step],
            may_be_second_fault=self.is_deferring and not history.has_recurred,
            unrepeated=unrepeated,
        )

    def _stop_comparing(self, reason: str) -> None:
        self.replica_sets = ()
        self.is_deferring = False
        self._group.report_coverage("state", frozenset(), reason)

    def _learn_replica_sets(self, reported: Mapping[int, StateDigest], *, by_layout: bool) -> frozenset[int]:
        """Group ranks with equal digests into replica sets, and return the ranks that have a replica."""
        ranks_by_content: dict[tuple[str, str], set[int]] = {}
        for rank, entry in reported.items():
            layout = entry.layout if by_layout else ""
            ranks_by_content.setdefault((layout, entry.digest), set()).add(rank)
        self.replica_sets = tuple(frozenset(ranks) for ranks in ranks_by_content.values() if len(ranks) > 1)
        covered = frozenset().union(*self.replica_sets)
        self._group.report_coverage("state", covered)
        return covered

    def _comparable_groups(self, reported: Mapping[int, StateDigest]) -> Iterator[list[int]]:
        """Yield each group of ranks that must hold the same state now."""
        for replica_set in self.replica_sets or ():
            yield from _group_by_layout(replica_set & reported.keys(), reported)

    def _split_by_layout(self, reported: Mapping[int, StateDigest]) -> None:
        """Split replica sets whose ranks no longer hold the same tensors. This also applies to the replay check."""
        if self.replica_sets is None:
            return

        new_sets: list[frozenset[int]] = []
        for replica_set in self.replica_sets:
            if replica_set <= reported.keys():
                new_sets += map(frozenset, _group_by_layout(replica_set, reported))
            else:
                new_sets.append(replica_set)

        covered_before = frozenset().union(*self.replica_sets)
        covered_after = frozenset().union(*new_sets)
        self.replica_sets = tuple(new_sets)
        if covered_before != covered_after:
            self._group.report_coverage("state", covered_after, "the other ranks no longer hold the same tensors")

    def _resolve_tie(self, key: SnapshotKey, reported: Mapping[int, StateDigest]) -> None:
        """Report who was wrong in an earlier mismatch without a majority, if this key repeats its step."""
        if self._history.tied_mismatch is None:
            return
        earlier_key, earlier_digests = self._history.tied_mismatch
        if earlier_key.step != key.step:
            return

        repeated = {rank: (entry.digest, entry.checksum) for rank, entry in reported.items()}
        if faulty_ranks := blame_after_repeat(earlier_digests, repeated):
            self._history.tied_mismatch = None
            self._group.findings.append(
                ReplicaMismatch(
                    check="again",
                    key=key,
                    groups=group_by_value(earlier_digests),
                    ranks=faulty_ranks,
                    trusted=key,
                    then=earlier_key.origin,
                )
            )


class _ReplayCheck:
    """Compares replay results across ranks, and advances the anchor.

    Args:
        group: The compared vaults. Findings and coverage changes are queued there.
        history: The knowledge from earlier generations, which this check updates.
        origin: The origin of the keys that this generation captures.
        base: The restored key, or None.
        is_base_certified: Whether the restored key was an anchor.

    Attributes:
        candidate: The key that becomes the anchor when the current replay pass completes.
        suspected: The model part, step and ranks of the mismatch that the next generation must check again.
    """

    def __init__(
        self,
        group: _VaultGroup,
        history: CheckHistory,
        *,
        origin: int,
        base: SnapshotKey | None,
        is_base_certified: bool,
    ) -> None:
        self._group = group
        self._history = history
        self._origin = origin
        self._inherited_steps: dict[tuple[int, int], int] = {}
        if base is not None and base.origin == history.origin:
            self._inherited_steps = {part: min(step, base.step) for part, step in history.passed_steps.items()}
        self.passed_steps = dict(self._inherited_steps)  # see ``CheckHistory.passed_steps``
        self._held_passes: dict[int, set[tuple[int, int]]] = {}  # by step, until the state check has reached it
        self._certified_step = -1  # all model parts have passed at or after this step
        self.anchor = base if is_base_certified else None
        self._inherited_anchor = self.anchor
        self.candidate = history.candidate if self.passed_steps else base
        self.available_keys: Collection[SnapshotKey] = ()
        self.suspected = history.suspect_part, history.suspect_step, history.suspect_ranks
        self.pending: dict[int, dict[int, ReplayResult]] = {}  # by step and rank
        self.last_compared_step = -1
        self._coverage: dict[int, _RankCoverage] = {}  # by rank
        self._has_reported_coverage = False
        self._has_mismatch = False
        self._clean_passes = 0

    def update_anchor(self, available_keys: Collection[SnapshotKey], certified: SnapshotKey | None = None) -> None:
        """Make the newest certified key the anchor, and pick a new candidate if needed.

        An available candidate is kept until a replay pass has certified it.

        Args:
            available_keys: The keys that all ranks can still restore.
            certified: A certified checkpoint, possibly from an earlier coordinator.
        """
        self.available_keys = available_keys
        # Without memory for anchors, a vault may have overwritten the anchor.
        if not self._group.can_keep_anchors and self.anchor not in available_keys:
            self.anchor = None
        if certified is not None and (self.anchor is None or certified > self.anchor):
            self.anchor = certified
            self._inherited_anchor = certified

        newer = [key for key in available_keys if self.anchor is None or key > self.anchor]
        self.anchor = max((key for key in newer if key.step <= self._certified_step), default=self.anchor)
        uncertified = [key for key in newer if key.step > self._certified_step]
        if self.candidate not in uncertified:
            self.candidate = max(uncertified) if uncertified and self.passed_steps else None

    def trusted_after_state_mismatch(self, safe: SnapshotKey | None, replicas: frozenset[int]) -> SnapshotKey | None:
        """Return the newest key that may be restored after the states of ``replicas`` have differed."""
        if safe is None or self.anchor is None or self.anchor not in self.kept:
            return safe
        return trusted_after_state_mismatch(
            safe,
            self.anchor,
            has_held_pass=any(step > safe.step for step in self._held_passes),
            pending_replays=(self._outcomes(results, replicas) for results in self.pending.values()),
        )

    def _outcomes(self, replays: Mapping[int, ReplayResult], replicas: frozenset[int]) -> Digests:
        """Return the description and the result of a replay, for each of the replicas that has reported it."""
        return {
            rank: (result.what, result.digest, result.steady)
            for rank, result in replays.items()
            if rank in replicas and part_name(result.what) not in self._history.excluded_parts
        }

    def compare(self, safe: SnapshotKey, replica_sets: _ReplicaSets | None) -> None:
        """Compare the replays that all ranks have reported, without waiting for the next snapshot.

        ``ReplayResult.what`` includes a digest of the module's parameters, so a difference in the state cannot look
        like a faulty computation. Replays with trained parameters only wait until the replica sets are known.
        """
        for step in [step for step in self._held_passes if step <= safe.step]:
            self._record_pass(step, self._held_passes.pop(step))

        all_ranks = self._group.ranks
        has_all_reported = self._group.members <= self._group.ranks_by_node.keys()
        complete = [step for step, replays in self.pending.items() if has_all_reported and all_ranks <= replays.keys()]
        newest_complete = max(complete, default=-1)

        for step in sorted(self.pending):
            is_incomplete = step > newest_complete
            results = self.pending[step].values()
            awaits_replica_sets = replica_sets is None and not all(result.is_generated for result in results)
            if step > safe.step and (is_incomplete or awaits_replica_sets):
                return
            if is_incomplete and len(self.pending) <= _MAX_PENDING_REPLAYS:
                return  # the missing ranks may still report
            self.last_compared_step = step
            self._compare_step(step, self.pending.pop(step), replica_sets or (), safe)

    def _compare_step(
        self, step: int, replays: Mapping[int, ReplayResult], replica_sets: _ReplicaSets, safe: SnapshotKey
    ) -> None:
        """Compare the replay results of one step within each group of comparable ranks.

        A model part that cannot be compared passes, provided that every rank has some other part that is compared.
        ``replayed_share`` tells how much of the model the certification covers. However, replicas may be incomparable
        because a fault has changed their parameters. Their step therefore passes only once the state check has accepted
        a snapshot at or after it.

        Args:
            step: The step after which the replays ran.
            replays: The results, by rank.
            replica_sets: The sets of ranks that must hold the same state.
            safe: The newest key that the state check has accepted.
        """
        eligible_ranks = frozenset(
            rank
            for rank in replays
            if replays[rank].what and part_name(replays[rank].what) not in self._history.excluded_parts
        )
        comparable_groups = [
            ranks for ranks in self._comparable_groups(eligible_ranks, replays, replica_sets) if len(ranks) > 1
        ]
        covered = frozenset(rank for ranks in comparable_groups for rank in ranks)
        if not self._has_reported_coverage and eligible_ranks:
            self._has_reported_coverage = True
            self._group.report_coverage("replay", covered)

        key = SnapshotKey(step, self._origin)
        has_passed = True
        matching_ranks = set[int]()
        for ranks in comparable_groups:
            sample = replays[ranks[0]]
            nondeterministic = tuple(rank for rank in ranks if not replays[rank].steady)
            digests = {rank: replays[rank].digest for rank in ranks if replays[rank].steady}
            binding = self._binding_digests(part_name(sample.what), digests, step)
            groups = group_by_value(binding)
            matching_ranks.update(*(group for group in groups if len(group) > 1))
            if nondeterministic:
                has_passed = False
                self._group.findings.append(
                    ReplicaMismatch(check="once", key=key, groups=groups, ranks=nondeterministic, what=sample.what)
                )
            if len(groups) > 1:
                has_passed = False
                self._on_mismatch(key, binding, sample)
            elif len(set(digests.values())) > 1:
                has_passed = False  # the differing ranks have never agreed on this model part

        for rank, replayed in replays.items():
            if rank not in self._coverage or self._coverage[rank].num_parts != replayed.parts:
                self._coverage[rank] = _RankCoverage(replayed.parts)
            self._coverage[rank].record(replayed, is_compared=rank in matching_ranks)

        if has_passed and all(
            rank in self._coverage and self._coverage[rank].compared_mask for rank in self._group.ranks
        ):
            if self._history.suspect_part and self._history.suspect_ranks <= matching_ranks:
                self._record_suspect_pass(
                    step, [replays[rank] for rank in sorted(self._history.suspect_ranks or matching_ranks)]
                )
            parts = self._parts_replayed_by_all(replays)
            if step > safe.step and _has_incomparable_replicas(replays, replica_sets):
                self._held_passes[step] = parts
            else:
                self._record_pass(step, parts)

    def _parts_replayed_by_all(self, replays: Mapping[int, ReplayResult]) -> set[tuple[int, int]]:
        """Return the model parts that all their ranks replayed in one step, as keys of ``passed_steps``.

        Ranks with the same number of parts follow the same rotation. A pipeline stage with another number does not.
        """
        parts = {result.parts: result.part for result in replays.values()}
        for rank, coverage in self._coverage.items():
            if rank not in replays or replays[rank].part != parts.get(coverage.num_parts):
                parts.pop(coverage.num_parts, None)
        return set(parts.items())

    def _comparable_groups(
        self, eligible_ranks: frozenset[int], replays: Mapping[int, ReplayResult], replica_sets: _ReplicaSets
    ) -> Iterator[list[int]]:
        """Yield each group of ranks that ran the same computation."""
        generated = frozenset(rank for rank in eligible_ranks if replays[rank].is_generated)
        for ranks in group_by_value({rank: replays[rank].what for rank in generated}):
            yield from self._split_into_clusters({rank: replays[rank] for rank in ranks})

        state_dependent = eligible_ranks - generated
        for replica_set in replica_sets:
            for ranks in group_by_value({rank: replays[rank].what for rank in replica_set & state_dependent}):
                yield list(ranks)

    def _split_into_clusters(self, replays: Mapping[int, ReplayResult]) -> Iterator[list[int]]:
        """Split ranks into the clusters within which they agreed at their first comparison.

        A rank that has agreed with no other rank joins the cluster of the largest group. So does a minority of ranks on
        a single node that agree only with each other, because that node may be faulty.
        """
        groups = group_by_value({rank: replayed.digest for rank, replayed in replays.items()})
        largest_group = groups[0]
        reference_rank = largest_group[0]
        outvoted = set(majority_vote(groups).wrong)
        part = part_name(replays[reference_rank].what)
        cluster_ids = self._history.cluster_ids.setdefault(part, {})

        for group in groups:
            if len(group) == 1:
                continue
            is_new_minority = cluster_ids.keys().isdisjoint(group) and outvoted.issuperset(group)
            other_nodes = (ranks for ranks in self._group.ranks_by_node.values() if not ranks.issuperset(largest_group))
            if is_new_minority and any(node_ranks.issuperset(group) for node_ranks in other_nodes):
                self._exclude_ranks(part, frozenset(group), replays[reference_rank].step)
                continue
            cluster_id = next((cluster_ids[rank] for rank in group if rank in cluster_ids), group[0])
            cluster_ids.update({rank: cluster_id for rank in group if rank not in cluster_ids})

        default_id = cluster_ids.get(reference_rank)
        for cluster in group_by_value({rank: str(cluster_ids.get(rank, default_id)) for rank in replays}):
            yield list(cluster)

    @property
    def replayed_share(self) -> float:
        """The fraction of a rank's parameters whose modules were compared, as the minimum over all ranks."""
        shares = (self._coverage[rank].share if rank in self._coverage else 0.0 for rank in self._group.ranks)
        smallest_share = min(shares, default=0.0)
        rounded_down = math.floor(smallest_share * 10_000 + 1e-6) / 10_000
        return max(0.0, rounded_down)

    def _binding_digests(self, part: str, digests: Mapping[int, str], step: int) -> dict[int, str]:
        """Return the digests of the ranks that must agree on a model part because they have agreed on it before.

        A rank's first comparison of the model part decides whether the rank must agree from then on or is excluded.
        """
        agreed_ranks = self._history.agreed_ranks.get(part, frozenset())
        excluded_ranks = self._history.excluded_ranks.get(part, frozenset())
        new_ranks = digests.keys() - agreed_ranks - excluded_ranks
        if new_ranks:
            agreeing_groups = [group for group in group_by_value(digests) if len(set(group) - excluded_ranks) > 1]
            matching_ranks = frozenset().union(*agreeing_groups)
            agreed_ranks = agreed_ranks | (new_ranks & matching_ranks)
            self._history.agreed_ranks[part] = agreed_ranks
            self._exclude_ranks(part, frozenset(new_ranks - matching_ranks), step)
        return {rank: digest for rank, digest in digests.items() if rank in agreed_ranks}

    def _exclude_ranks(self, part: str, ranks: frozenset[int], step: int) -> None:
        """Stop comparing a model part on the given ranks, and report the reduced coverage."""
        excluded_ranks = self._history.excluded_ranks.get(part, frozenset())
        if new_ranks := ranks - excluded_ranks:
            self._history.excluded_ranks[part] = excluded_ranks | new_ranks
            self._report_excluded(part, tuple(sorted(new_ranks)), f"since their first comparison at step {step}")

    def _report_excluded(self, part: str, ranks: tuple[int, ...], when: str) -> None:
        reason = (
            f"{part}: these ranks compute different results {when}, {_PROGRAM_CAUSE}, so this module is not compared"
        )
        covered = tuple(sorted(self._history.agreed_ranks.get(part, frozenset()) - frozenset(ranks)))
        self._group.coverage.append(CheckCoverage(check="replay", ranks=covered, uncovered=ranks, reason=reason))

    def _on_mismatch(self, key: SnapshotKey, digests: Mapping[int, str], result: ReplayResult) -> None:
        """Carry out the verdict on a mismatch, unless this generation has already found corruption in a replay."""
        if self._has_mismatch:
            return
        part = part_name(result.what)
        node_by_rank = {rank: node for node, ranks in self._group.ranks_by_node.items() for rank in ranks}
        previous_nodes = self._history.mismatch_nodes.setdefault(part, {})
        moved = {rank for rank, node in previous_nodes.items() if node != node_by_rank.get(rank, "")}
        verdict = judge(Mismatch(digests=digests, moved=moved))
        previous_nodes.update({rank: node_by_rank.get(rank, "") for rank in verdict.outvoted})

        if verdict.result == "corruption":
            self._report_corruption(key, verdict, result)
            return
        self._history.excluded_parts.add(part)
        if verdict.cause == "moved":
            moved_ranks = tuple(rank for rank in verdict.outvoted if rank in moved)
            self._report_excluded(part, moved_ranks, f"at step {key.step}, even after moving to another node")
        else:
            self._report_excluded(part, tuple(sorted(digests)), f"at step {key.step} (no two ranks agree)")

    def _report_corruption(self, key: SnapshotKey, verdict: Verdict, result: ReplayResult) -> None:
        """Report a replay mismatch, with the newest key that predates the fault."""
        self._has_mismatch = True
        compared_ranks = frozenset().union(*verdict.groups)
        self.suspected = part_name(result.what), key.step, compared_ranks

        suspects = verdict.outvoted or compared_ranks
        coverages = (self._coverage.get(rank, _RankCoverage(result.parts)) for rank in suspects)
        part_id = (result.parts, result.part)
        inherited_step = self._inherited_steps.get(part_id, -1)
        matched_steps = [coverage.last_match_steps.get(result.part, inherited_step) for coverage in coverages]
        last_good_step = min(self.passed_steps.get(part_id, -1), *matched_steps)
        trusted_keys = [kept for kept in self.kept if kept.step <= last_good_step or kept == self._inherited_anchor]
        trusted = max(trusted_keys, default=None)

        # Stop advancing the anchor and its candidate. The next generation begins a new replay pass.
        self.passed_steps = {}
        self._certified_step = -1
        self._group.findings.append(
            ReplicaMismatch(check="replay", key=key, groups=verdict.groups, what=result.what, trusted=trusted)
        )

    def _record_suspect_pass(self, step: int, results: Iterable[ReplayResult]) -> None:
        """Count a successful replay of the suspect model part, and clear the suspicion after ``PASSES_TO_CLEAR``.

        Args:
            step: The step after which the replay ran.
            results: The results of the suspect ranks, which have agreed.
        """
        suspect_result = next(
            (result for result in results if part_name(result.what) == self._history.suspect_part), None
        )
        if suspect_result is not None and step >= self._history.suspect_step:
            self._clean_passes += 1
            if self._clean_passes == PASSES_TO_CLEAR:
                self.suspected = "", step, frozenset()
                key = SnapshotKey(step, self._origin)
                self._group.findings.append(
                    ReplicaMismatch(check="cleared", key=key, groups=(), what=suspect_result.what)
                )

    def _record_pass(self, step: int, part_ids: Iterable[tuple[int, int]]) -> None:
        """Record that the replayed model parts passed at a step, and advance the anchor if possible."""
        if self._has_mismatch:
            return
        for part_id in part_ids:  # a held pass may be older than the recorded one
            self.passed_steps[part_id] = max(step, self.passed_steps.get(part_id, -1))
        part_counts = {coverage.num_parts for coverage in self._coverage.values()}
        self._certified_step = min(
            self.passed_steps.get((parts, part), -1) for parts in part_counts for part in range(parts)
        )
        self.update_anchor(self.available_keys)

    @property
    def kept(self) -> tuple[SnapshotKey, ...]:
        """The anchor and its candidate, whose buffers or checkpoints must be retained."""
        if not self._group.can_keep_anchors:
            return ()
        return tuple(sorted(filter(None, {self.anchor, self.candidate})))


def part_name(description: str) -> str:
    """Extract the name of the model part from ``ReplayResult.what``."""
    return description.partition("|")[0]


def _has_incomparable_replicas(replays: Mapping[int, ReplayResult], replica_sets: _ReplicaSets) -> bool:
    """Return whether any replicas describe their replays with trained parameters differently."""
    descriptions = {rank: result.what for rank, result in replays.items() if not result.is_generated}
    return any(len({descriptions.get(rank) for rank in replica_set}) > 1 for replica_set in replica_sets)


def _fill_missing_digests(reported: Mapping[int, StateDigest]) -> dict[int, StateDigest]:
    """Replace each empty digest with that of any rank with the same checksum, or else with the checksum itself."""
    digest_by_checksum = {entry.checksum: entry.digest for _, entry in sorted(reported.items()) if entry.digest}
    return {
        rank: entry if entry.digest else replace(entry, digest=digest_by_checksum.get(entry.checksum, entry.checksum))
        for rank, entry in reported.items()
    }


def _group_by_layout(ranks: Iterable[int], reported: Mapping[int, StateDigest]) -> list[list[int]]:
    """Return the groups of two or more ranks that hold the same tensors, sorted by their lowest rank."""
    groups = group_by_value({rank: reported[rank].layout for rank in ranks})
    return sorted(list(group) for group in groups if len(group) > 1)
