"""Detect silent corruption: replicas must hold the same state and compute the same results. Pure.

The vaults and workers report digests, and the coordinator only compares them. The checks are *state* and *replay*.
The package's README says why both are needed, how the replicas are learned, and when a key is certified.
Ranks that never agreed are reported as not covered, and are never accused.

*A difference that the program itself makes* is no corruption, and comparing stops. It is taken for the program's if

- what the program has done since the replicas were last equal explains it (``program_changes``);
- three or more replicas all differ from each other;
- the same ranks differ in the same way when the same steps are repeated. If the training is not reproducible, so that
  every rank has another digest than before, it is enough that the same ranks differ at the same step. The workers
  capture that step again whatever their interval is, and a difference of these ranks before it waits for that verdict;
- several shards differ from their replicas at the same time. A hardware fault on one rank stays in its shard. But a
  norm that each replica sums up in another order changes all shards;
- in a replay, a rank still differs in the same part after its node was replaced.

None of that holds for replicas that were equal before a restart, and differ from the first key after it. There the
resume has made the difference.

Replays are compared only among ranks that once agreed on this part of the model, since a module may hold values of its
own rank. A part with *generated* parameters does not depend on the state, so all ranks that have it are compared: those
of pure FSDP too. The stages of a pipeline have different parts, and each goes through its own.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, TypeAlias

from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.gemini.protocol.program_changes import ProgramChanges, explain_difference

CheckKind = Literal["state", "replay", "once", "again", "cleared"]
"""``once``: a replay gave two different results on the same rank. ``again``: repeated steps now agree, which shows who
was wrong before. ``cleared``: a part that differed in an earlier generation has passed twice."""

NOT_FINITE = "not finite"
_MAX_KEYS = 16
_MAX_PENDING_REPLAYS = 3
_PASSES_TO_CLEAR = 2
_PROGRAM_CAUSE = "which points to the program rather than a hardware fault"
_ReplicaSets: TypeAlias = tuple[frozenset[int], ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class StateDigest:
    """The digest of the shared part of one rank's snapshot.

    ``layout``: names tensors, shards and the kind of machine. Only ranks with the same text can be replicas.
    ``finite``: whether the whole part is finite. ``digest`` is ``NOT_FINITE`` if the parameters are not finite, so that
    there is no snapshot. ``checksum``: what the worker has computed, if replicas on its host store the part once.
    ``digest`` is empty if no part that is stored there has this checksum. ``changes``: what the program has done
    that may let replicas differ.
    """

    layout: str
    digest: str
    finite: bool = True
    checksum: str = ""
    changes: ProgramChanges = field(default_factory=ProgramChanges)


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplayResult:
    """The result of computing one of ``parts`` parts of the model again, after ``step``.

    ``what``: names module, shapes and the kind of machine. Only results with the same text are compared. It is empty if
    the part cannot be computed on this rank. ``steady``: two runs gave the same result. ``share``: of the rank's
    parameters, which the part stands for. ``is_generated``: it was computed with generated parameters.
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
    """A finding: replicas differ.

    - ``groups``: their ranks, grouped by what they have, the largest group first.
    - ``ranks``: for ``again`` those that were wrong, for ``once`` those with two different results, for ``state`` those
      that are not finite while others are.
    - ``trusted``: the newest key that this finding casts no doubt on, or None.
    - ``then``: for ``again`` the earlier generation in which the ranks differed.
    """

    check: CheckKind
    key: SnapshotKey
    groups: tuple[tuple[int, ...], ...]
    ranks: tuple[int, ...] = ()
    what: str = ""
    trusted: SnapshotKey | None = None
    then: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckCoverage:
    """Which ranks a check covers, and which have no replica to compare with (``alone``). Reported when it changes."""

    check: Literal["state", "replay"]
    ranks: tuple[int, ...]
    uncovered: tuple[int, ...]
    reason: str = ""


@dataclass(slots=True)
class _RankCoverage:
    """The parts of one rank. ``compared``: a bit for each one that was equal to another rank's when it last had its
    turn. ``share``: the sum of their shares. ``last_match_steps``: by part, the last step at which it was equal."""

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
    """What the checks of one generation hand on to those of the next.

    About states:

    - ``questioned``: a key whose replicas differed without a majority, with the digests.
    - ``differed``: the same for any difference. If the same digests come again, the program makes the difference.
    - ``has_recurred``: the same ranks have differed in the last two generations, the second time at an earlier step.
    - ``were_equal``: the replicas agreed until the generation ended.

    About replays:

    - ``doubted``, ``suspect_step``, ``suspect_ranks``: the part of the model (``part_name``) that differed, after which
      step, and on which ranks. Another stage of a pipeline may have a part of the same name.
    - ``passed``, ``candidate``: how far the round through the parts has come in the generation ``origin``.

    By part of the model:

    - ``agreed``: ranks that agreed once, and so must agree.
    - ``circles``: with generated parameters, a number for each rank that is the same on those that agreed. A module may
      compute with its place in a group of ranks.
    - ``strangers``: ranks that never agreed with another one.
    - ``accused``: ranks that differed, with their node at that time.
    - ``unlike``: parts that are not compared, since the program makes the difference.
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
    """The vaults whose ranks are compared, and the results that the agent has not heard of yet. ``ranks_by_node``: ranks."""

    members: frozenset[str]
    ranks_by_node: dict[str, frozenset[int]] = field(default_factory=dict)
    anchor_space: dict[str, bool] = field(default_factory=dict)
    findings: list[ReplicaMismatch] = field(default_factory=list)
    coverage: list[CheckCoverage] = field(default_factory=list)

    @property
    def ranks(self) -> frozenset[int]:
        return frozenset().union(*self.ranks_by_node.values())

    def report_coverage(self, check: Literal["state", "replay"], ranks: frozenset[int], reason: str = "") -> None:
        """Report that a check covers these ranks, and no others."""
        uncovered = tuple(sorted(self.ranks - ranks))
        self.coverage.append(CheckCoverage(check=check, ranks=tuple(sorted(ranks)), uncovered=uncovered, reason=reason))

    @property
    def can_keep_anchors(self) -> bool:
        return all(self.anchor_space.get(member, False) for member in self.members)


@dataclass(kw_only=True, eq=False)
class Certifier:
    """Runs both checks, ``states`` and ``replays``, for the coordinator of one generation.

    - ``base``: the restored key, unless it is of another number of ranks. ``certified``: it was an anchor.
    - ``late``: an earlier coordinator of this generation died with what it knew, so there is no base.
    - ``rejects_mismatches``: a key whose replicas differ does not become safe. ``learned``: see ``export_history``.
    - ``anchors_in_files``: the anchor and its candidate are checkpoints, and not snapshots in memory.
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
        self.states = _StateCheck(group, self.history, base=self.base, rejects_mismatches=self.rejects_mismatches)
        self.replays = _ReplayCheck(
            group, self.history, origin=self.origin, base=self.base, is_base_certified=self.is_base_certified
        )
        if (
            self.anchors_in_files and not self.replays.passed_steps
        ):  # else a program without replays would keep its base for ever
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
        """Add what a vault reports. ``ranks``: those of this vault. ``room``: it has memory for the two kept keys."""
        self.group.ranks_by_node[node_id] = frozenset(ranks)
        self.group.anchor_space[node_id] = can_keep_anchors or self.anchors_in_files

        for key, digests_by_rank in digests.items():
            if key.origin == self.origin or key == self.base:
                self.states.digests.setdefault(key, {}).update(digests_by_rank)
        self.states.digests = dict(sorted(self.states.digests.items())[-_MAX_KEYS:])

        for rank, replayed in replays:
            if replayed.step > self.replays.last_compared_step:
                self.replays.pending.setdefault(replayed.step, {}).setdefault(rank, replayed)
        self.replays.pending = dict(sorted(self.replays.pending.items())[-_MAX_KEYS:])

    def check_key(self, key: SnapshotKey, safe: SnapshotKey | None, persisting: Collection[SnapshotKey] = ()) -> bool:
        """Return whether a complete key may become safe after the good key ``safe``. ``ordered``: to be written."""
        knew_replicas = self.states.knows_replicas
        is_allowed = self.states.check_key(key, safe, (*self.replays.kept, *self.replays.available_keys, *persisting))
        if self.is_replacement and not knew_replicas and self.states.knows_replicas:
            self.replays.last_compared_step = (
                key.step
            )  # some ranks reported their earlier ones to the coordinator that died
            self.replays.pending = {step: results for step, results in self.replays.pending.items() if step > key.step}
        return is_allowed

    def check_unstored_key(self, key: SnapshotKey, safe: SnapshotKey | None) -> bool:
        """Compare a key of which a shared part was not stored. Return whether training goes on with ranks that differ.

        Replicas are not learned from such a key, since checksums cannot be compared with every digest.
        """
        return not self.states.knows_replicas or self.check_key(key, safe)

    def advance(
        self, safe: SnapshotKey | None, files: Collection[SnapshotKey] = (), certified: SnapshotKey | None = None
    ) -> None:
        """Update the kept keys and compare replays, after each report. ``files``, ``certified``: see ``CheckpointScheduler``."""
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
        awaits_replica_sets = self.is_replacement and states.replica_sets is None  # the next key shows them
        if not states.mismatches and not awaits_replica_sets:
            self.replays.compare(safe, states.replica_sets or ())
        states.digests = {key: digests for key, digests in states.digests.items() if key >= safe or key == self.base}

    def export_history(self) -> CheckHistory:
        """Return what the next generation needs to know."""
        first_mismatch = min(self.states.mismatches.items(), default=None)
        tied_mismatch = self.history.tied_mismatch
        if first_mismatch is not None:
            _, digests = first_mismatch
            if not _minority_groups(_group_by_value(digests)):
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
            passed_steps=self.replays.passed_steps
            if self.anchors_in_files
            else {},  # only a candidate in files outlives a restart
            candidate=self.replays.candidate,
        )


class _StateCheck:
    """Compares the digests of replicas. ``replica_sets``: None until they are learned; empty if none are compared."""

    def __init__(
        self, group: _VaultGroup, history: CheckHistory, *, base: SnapshotKey | None, rejects_mismatches: bool
    ) -> None:
        self._group = group
        self._history = history
        self._base = base
        self._rejects_mismatches = rejects_mismatches
        self.replica_sets: _ReplicaSets | None = None
        self.verified: set[SnapshotKey] = set()  # the recent keys whose replicas agree
        self.mismatches: dict[SnapshotKey, dict[int, str]] = {}
        self.digests: dict[SnapshotKey, dict[int, StateDigest]] = {}
        self.were_equal = base is not None and history.were_equal  # and no key has been compared since
        self.has_passed = False
        self.is_deferring = False  # a difference was held back without a finding: see ``_awaits_repeat``
        self._changes_when_equal: dict[int, ProgramChanges] = {}  # by rank, at the last key whose replicas agreed

    @property
    def knows_replicas(self) -> bool:
        """Whether the replicas are learned, or can be learned from the base."""
        return self.replica_sets is not None or self._base is not None

    def check_key(self, key: SnapshotKey, safe: SnapshotKey | None, kept: Collection[SnapshotKey]) -> bool:
        """See ``Certifier.check_key``. ``kept``: older keys that stay verified."""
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

        is_finite = not any(reported[rank].digest == NOT_FINITE for group in unequal for rank in group)
        if is_finite:
            if len(unequal) > 1 and not self.were_equal:
                self._stop_comparing(f"at {key} several shards differ from their replicas at once, {_PROGRAM_CAUSE}")
                return True
            if reason := self._explain_mismatch(unequal[0], reported):
                self._stop_comparing(f"before {key} {reason}")
                return True
        return self._on_mismatch(key, {rank: reported[rank].digest for rank in unequal[0]}, safe)

    def _on_match(
        self,
        key: SnapshotKey,
        reported: Mapping[int, StateDigest],
        replicas: list[list[int]],
        kept: Collection[SnapshotKey],
    ) -> None:
        """Record that all replicas agree at this key, and certify it if the comparison covers every rank."""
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

    def _explain_mismatch(self, ranks: Iterable[int], reported: Mapping[int, StateDigest]) -> str:
        """Return how the program has let these replicas differ, or an empty string."""
        earlier = self._changes_when_equal
        changes = [reported[rank].changes.since(earlier.get(rank, ProgramChanges())) for rank in ranks]
        return explain_difference(changes)

    def find_not_finite(self, safe: SnapshotKey | None) -> None:
        """Find ranks that have no snapshot, since a value is not finite, while their replicas have one."""
        for key in sorted(key for key in self.digests if safe is None or key > safe):
            reported = _fill_missing_digests(self.digests[key])
            if not self._group.ranks <= reported.keys():
                continue
            for group in self._comparable_groups(reported):
                digests = {rank: reported[rank].digest for rank in group}
                if NOT_FINITE in digests.values() and len(set(digests.values())) > 1 and key not in self.mismatches:
                    self._on_mismatch(key, digests, safe)

    def _on_mismatch(self, key: SnapshotKey, digests: dict[int, str], safe: SnapshotKey | None) -> bool:
        groups = _group_by_value(digests)
        all_differ = len(groups) > 2 and all(len(group) == 1 for group in groups) and NOT_FINITE not in digests.values()
        earlier_mismatches = filter(None, (self._history.tied_mismatch, self._history.last_mismatch))
        earlier_attempts = [attempt for earlier_key, attempt in earlier_mismatches if earlier_key.step == key.step]
        # A second fault at an earlier step changes all digests too, so that needs one more attempt.
        if self.is_deferring and not self._history.has_recurred:
            is_reproduced = digests in earlier_attempts
        else:
            is_reproduced = any(_is_same_mismatch(attempt, digests) for attempt in earlier_attempts)

        if (all_differ or is_reproduced) and not self.were_equal:
            if all_differ:
                reason = "all replicas differ from each other"
            else:
                reason = "replicas differ in the same way as before"
            self._stop_comparing(f"at {key} {reason}, {_PROGRAM_CAUSE}")
            return True
        if self._awaits_repeat(key, digests):
            self.is_deferring = True
            return False

        is_first = not self.mismatches
        self.mismatches[key] = digests
        if is_first:
            not_finite = tuple(sorted(rank for rank in digests if digests[rank] == NOT_FINITE))
            self._group.findings.append(
                ReplicaMismatch(check="state", key=key, groups=groups, ranks=not_finite, trusted=safe)
            )
        return not self._rejects_mismatches

    def _awaits_repeat(self, key: SnapshotKey, digests: Mapping[int, str]) -> bool:
        """Return whether the same ranks differed in the previous generation, at a step that is still to be repeated.

        Only that step can show whether the difference is the same. A restart now would lose that evidence.
        """
        if self._history.last_mismatch is None or not self._rejects_mismatches or self.were_equal:
            return False
        earlier_key, earlier_digests = self._history.last_mismatch
        if NOT_FINITE in (*earlier_digests.values(), *digests.values()):
            return False
        return (
            earlier_key.origin == self._history.origin
            and key.step < earlier_key.step
            and _group_by_value(earlier_digests) == _group_by_value(digests)
        )

    def _stop_comparing(self, reason: str) -> None:
        self.replica_sets = ()
        self.is_deferring = False
        self._group.report_coverage("state", frozenset(), reason)

    def _learn_replica_sets(self, reported: Mapping[int, StateDigest], *, by_layout: bool) -> frozenset[int]:
        """Take ranks with the same digest for replicas. Return those that have one."""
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
        """Separate ranks that no longer hold the same tensors. They are not compared in a replay either."""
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
        """Find out who was wrong in an earlier generation: the rank that now gets another digest for the same step."""
        if self._history.tied_mismatch is None:
            return
        earlier_key, earlier_digests = self._history.tied_mismatch
        if earlier_key.step != key.step or not earlier_digests.keys() <= reported.keys():
            return

        changed = [
            rank
            for rank, digest in earlier_digests.items()
            if digest not in (reported[rank].digest, reported[rank].checksum)
        ]
        faulty_ranks = tuple(sorted(changed))
        if faulty_ranks and len(faulty_ranks) < len(earlier_digests):
            self._history.tied_mismatch = None
            self._group.findings.append(
                ReplicaMismatch(
                    check="again",
                    key=key,
                    groups=_group_by_value(earlier_digests),
                    ranks=faulty_ranks,
                    trusted=key,
                    then=earlier_key.origin,
                )
            )


class _ReplayCheck:
    """Compares the results of replays, and moves the anchor. ``suspected``: what the next generation doubts."""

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
        self.passed_steps = dict(self._inherited_steps)  # steps, by ``parts`` and ``part``
        self._certified_step = -1  # all parts have passed at or after this step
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
        """Choose among keys that all ranks have: the newest certified one is the anchor, and a candidate stays until a
        round has passed it. ``certified``: a checkpoint that an earlier coordinator may have certified."""
        self.available_keys = available_keys
        if not self._group.can_keep_anchors and self.anchor not in available_keys:  # a vault may have overwritten it
            self.anchor = None
        if certified is not None and (self.anchor is None or certified > self.anchor):
            self.anchor = certified
            self._inherited_anchor = certified

        newer = [key for key in available_keys if self.anchor is None or key > self.anchor]
        self.anchor = max((key for key in newer if key.step <= self._certified_step), default=self.anchor)
        uncertified = [key for key in newer if key.step > self._certified_step]
        if self.candidate not in uncertified:
            self.candidate = max(uncertified) if uncertified and self.passed_steps else None

    def compare(self, safe: SnapshotKey, replica_sets: _ReplicaSets) -> None:
        """Compare replays up to the newest step at which the states agree.

        A replay on a state with a flipped bit would look like wrong computing. Generated parameters need no state.
        """
        all_ranks = self._group.ranks
        has_all_reported = self._group.members <= self._group.ranks_by_node.keys()
        complete = [step for step, replays in self.pending.items() if has_all_reported and all_ranks <= replays.keys()]
        newest_complete = max(complete, default=-1)

        for step in sorted(self.pending):
            is_incomplete = step > newest_complete
            results = self.pending[step].values()
            if step > safe.step and (is_incomplete or not all(result.is_generated for result in results)):
                return
            if is_incomplete and len(self.pending) <= _MAX_PENDING_REPLAYS:
                return  # the other ranks may still report
            self.last_compared_step = step
            self._compare_step(step, self.pending.pop(step), replica_sets)

    def _compare_step(self, step: int, replays: Mapping[int, ReplayResult], replica_sets: _ReplicaSets) -> None:
        """Compare the replays of one step among equals. A part that cannot be compared passes, if other parts of each
        rank are compared: ``replayed_share`` says how far a certificate goes."""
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
            groups = _group_by_value(self._binding_digests(part_name(sample.what), digests, step))
            matching_ranks.update(*(group for group in groups if len(group) > 1))
            if nondeterministic:
                has_passed = False
                self._group.findings.append(
                    ReplicaMismatch(check="once", key=key, groups=groups, ranks=nondeterministic, what=sample.what)
                )
            if len(groups) > 1:
                has_passed = False
                self._on_mismatch(key, groups, sample)
            elif len(set(digests.values())) > 1:
                has_passed = False  # ranks that never agreed on this part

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
            self._record_pass(step, replays.values())

    def _comparable_groups(
        self, eligible_ranks: frozenset[int], replays: Mapping[int, ReplayResult], replica_sets: _ReplicaSets
    ) -> Iterator[list[int]]:
        """Yield each group of ranks that have computed the same."""
        generated = frozenset(rank for rank in eligible_ranks if replays[rank].is_generated)
        for ranks in _group_by_value({rank: replays[rank].what for rank in generated}):
            yield from self._split_into_clusters({rank: replays[rank] for rank in ranks})

        state_dependent = eligible_ranks - generated
        for replica_set in replica_sets:
            for ranks in _group_by_value({rank: replays[rank].what for rank in replica_set & state_dependent}):
                yield list(ranks)

    def _split_into_clusters(self, replays: Mapping[int, ReplayResult]) -> Iterator[list[int]]:
        """Divide ranks by whom they agreed with at first. A rank that has agreed with none goes with the most. So do
        the ranks of one node that agree only with each other: the node may be wrong."""
        groups = _group_by_value({rank: replayed.digest for rank, replayed in replays.items()})
        largest_group = groups[0]
        reference_rank = largest_group[0]
        minorities = _minority_groups(groups)
        part = part_name(replays[reference_rank].what)
        cluster_ids = self._history.cluster_ids.setdefault(part, {})

        for group in groups:
            if len(group) == 1:
                continue
            is_new_minority = cluster_ids.keys().isdisjoint(group) and group in minorities
            other_nodes = (ranks for ranks in self._group.ranks_by_node.values() if not ranks.issuperset(largest_group))
            if is_new_minority and any(node_ranks.issuperset(group) for node_ranks in other_nodes):
                self._exclude_ranks(part, frozenset(group), replays[reference_rank].step)
                continue
            cluster_id = next((cluster_ids[rank] for rank in group if rank in cluster_ids), group[0])
            cluster_ids.update({rank: cluster_id for rank in group if rank not in cluster_ids})

        default_id = cluster_ids.get(reference_rank)
        for cluster in _group_by_value({rank: str(cluster_ids.get(rank, default_id)) for rank in replays}):
            yield list(cluster)

    @property
    def replayed_share(self) -> float:
        """Return the fraction of its parameters whose modules were compared, on the rank where it is least."""
        shares = (self._coverage[rank].share if rank in self._coverage else 0.0 for rank in self._group.ranks)
        smallest_share = min(shares, default=0.0)
        rounded_down = math.floor(smallest_share * 10_000 + 1e-6) / 10_000
        return max(0.0, rounded_down)

    def _binding_digests(self, part: str, digests: Mapping[int, str], step: int) -> dict[int, str]:
        """Return the digests of the ranks that must agree on this part, because they agreed on it before.

        This is learned when a rank is compared in the part for the first time.
        """
        agreed_ranks = self._history.agreed_ranks.get(part, frozenset())
        excluded_ranks = self._history.excluded_ranks.get(part, frozenset())
        new_ranks = digests.keys() - agreed_ranks - excluded_ranks
        if new_ranks:
            agreeing_groups = [group for group in _group_by_value(digests) if len(set(group) - excluded_ranks) > 1]
            matching_ranks = frozenset().union(*agreeing_groups)
            agreed_ranks = agreed_ranks | (new_ranks & matching_ranks)
            self._history.agreed_ranks[part] = agreed_ranks
            self._exclude_ranks(part, frozenset(new_ranks - matching_ranks), step)
        return {rank: digest for rank, digest in digests.items() if rank in agreed_ranks}

    def _exclude_ranks(self, part: str, ranks: frozenset[int], step: int) -> None:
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

    def _attribute_to_program(self, part: str, groups: tuple[tuple[int, ...], ...], step: int) -> bool:
        """Note who differs. Report and return whether the program makes the difference: all ranks differ, or one
        differs on another node too."""
        all_differ = len(groups) > 2 and len(groups[0]) == 1
        minority_ranks = [rank for group in _minority_groups(groups) for rank in group]
        node_by_rank = {rank: node for node, ranks in self._group.ranks_by_node.items() for rank in ranks}
        previous_nodes = self._history.mismatch_nodes.setdefault(part, {})
        moved_ranks = [
            rank
            for rank in minority_ranks
            if rank in previous_nodes and previous_nodes[rank] != node_by_rank.get(rank, "")
        ]
        previous_nodes.update({rank: node_by_rank.get(rank, "") for rank in minority_ranks})
        if not all_differ and not moved_ranks:
            return False

        self._history.excluded_parts.add(part)
        if all_differ:
            when = f"at step {step} (no two ranks agree)"
        else:
            when = f"at step {step}, even after moving to another node"
        affected_ranks = moved_ranks or sorted(rank for group in groups for rank in group)
        self._report_excluded(part, tuple(affected_ranks), when)
        return True

    def _on_mismatch(self, key: SnapshotKey, groups: tuple[tuple[int, ...], ...], result: ReplayResult) -> None:
        if self._has_mismatch or self._attribute_to_program(part_name(result.what), groups, key.step):
            return
        self._has_mismatch = True
        self.suspected = part_name(result.what), key.step, frozenset().union(*groups)

        suspects = _minority_groups(groups) or groups
        coverages = (self._coverage.get(rank, _RankCoverage(result.parts)) for group in suspects for rank in group)
        part_id = (result.parts, result.part)
        inherited_step = self._inherited_steps.get(part_id, -1)
        matched_steps = [coverage.last_match_steps.get(result.part, inherited_step) for coverage in coverages]
        last_good_step = min(self.passed_steps.get(part_id, -1), *matched_steps)
        trusted_keys = [kept for kept in self.kept if kept.step <= last_good_step or kept == self._inherited_anchor]
        trusted = max(trusted_keys, default=None)

        # The kept keys stay now, and the next generation begins another replay pass.
        self.passed_steps = {}
        self._certified_step = -1
        self._group.findings.append(
            ReplicaMismatch(check="replay", key=key, groups=groups, what=result.what, trusted=trusted)
        )

    def _record_suspect_pass(self, step: int, results: Iterable[ReplayResult]) -> None:
        """Count a pass of the doubted part. ``equal``: the results of the doubted ranks, which have agreed."""
        suspect_result = next(
            (result for result in results if part_name(result.what) == self._history.suspect_part), None
        )
        if suspect_result is not None and step >= self._history.suspect_step:
            self._clean_passes += 1
            if self._clean_passes == _PASSES_TO_CLEAR:
                self.suspected = "", step, frozenset()
                key = SnapshotKey(step, self._origin)
                self._group.findings.append(
                    ReplicaMismatch(check="cleared", key=key, groups=(), what=suspect_result.what)
                )

    def _record_pass(self, step: int, replays: Iterable[ReplayResult]) -> None:
        if self._has_mismatch:
            return
        lowest_parts: dict[int, int] = {}
        for result in replays:  # in their first turn, ranks may be at different parts
            lowest_parts[result.parts] = min(result.part, lowest_parts.get(result.parts, result.part))
        self.passed_steps.update(dict.fromkeys(lowest_parts.items(), step))
        part_counts = {coverage.num_parts for coverage in self._coverage.values()}
        self._certified_step = min(
            self.passed_steps.get((parts, part), -1) for parts in part_counts for part in range(parts)
        )
        self.update_anchor(self.available_keys)

    @property
    def kept(self) -> tuple[SnapshotKey, ...]:
        """Return the older keys that must not be overwritten, or whose files must not be removed."""
        if not self._group.can_keep_anchors:
            return ()
        return tuple(sorted(filter(None, {self.anchor, self.candidate})))


def part_name(description: str) -> str:
    """Return the part's name from ``ReplayResult.what``, without the details that follow it."""
    return description.partition("|")[0]


def _fill_missing_digests(reported: Mapping[int, StateDigest]) -> dict[int, StateDigest]:
    """Fill in missing digests: that of a stored part with the same checksum on any host, else the checksum itself."""
    digest_by_checksum = {entry.checksum: entry.digest for _, entry in sorted(reported.items()) if entry.digest}
    return {
        rank: entry if entry.digest else replace(entry, digest=digest_by_checksum.get(entry.checksum, entry.checksum))
        for rank, entry in reported.items()
    }


def _is_same_mismatch(previous: Mapping[int, str], current: Mapping[int, str]) -> bool:
    """Return whether two attempts at one step show the same difference.

    If only some ranks have another digest now, the training is reproducible, and those ranks compute unreliably.
    """
    if _group_by_value(previous) != _group_by_value(current):
        return False
    return previous == current or all(previous[rank] != current[rank] for rank in current)


def _group_by_layout(ranks: Iterable[int], reported: Mapping[int, StateDigest]) -> list[list[int]]:
    """Return the groups of two or more of these ranks that hold the same tensors, by their lowest rank."""
    groups = _group_by_value({rank: reported[rank].layout for rank in ranks})
    return sorted(list(group) for group in groups if len(group) > 1)


def _group_by_value(values: Mapping[int, str]) -> tuple[tuple[int, ...], ...]:
    """Group ranks by value. The largest group comes first, then the one with the lowest rank."""
    ranks_by_value: dict[str, list[int]] = {}
    for rank in sorted(values):
        ranks_by_value.setdefault(values[rank], []).append(rank)
    groups = map(tuple, ranks_by_value.values())
    return tuple(sorted(groups, key=lambda ranks: (-len(ranks), ranks)))


def _minority_groups(groups: tuple[tuple[int, ...], ...]) -> tuple[tuple[int, ...], ...]:
    """Return the groups after the first, if that has more than half of the ranks."""
    if 2 * len(groups[0]) > sum(map(len, groups)):
        return groups[1:]
    return ()
