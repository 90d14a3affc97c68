"""Detect silent data corruption by periodically comparing this rank with the other ranks of its lane.

Each rank sends a digest of its parameters and optimizer state, and the result of its last replay. All ranks of the lane
receive all digests and reach the same verdict (``lmres.scout.corruption.lanes``). An outvoted rank reports itself to
its agent and leaves the quorum, which the other replicas handle like any failure. The replicas also compare their
states before they heal a joining replica.
"""

import contextlib
import functools
import itertools
import json
import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, Literal, NamedTuple

import torch
import xxhash

from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.autoresume.replica.checks import ReplayControl, digest_state
from lmres.autoresume.replica.engine import ReplicaEngine
from lmres.gemini.protocol.certify import ReplayResult, part_name
from lmres.gemini.protocol.interval import SAMPLE_WINDOW
from lmres.link.messages import ReplicasDiverged
from lmres.policy.schema import Policy
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, call_as_peer_wait
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption.intervals import REPLAY_BUDGET_SHARE, STATE_BUDGET_SHARE, interval_within_budget
from lmres.quorum.epoch import has_lost_member
from lmres.scout.corruption.lanes import Ballot, RankEviction, Tally, awaits_tiebreaker, slots_to_evict, tally
from lmres.scout.corruption.program_changes import ProgramChanges
from lmres.system.time_limit import TimeLimit
from lmres.system.torch_support import explain_error

log = logging.getLogger("lmres")

STATE_SUBJECT = "the state"
"""The subject of a check of the whole training state. All other subjects are replayed parts of the model."""
EXCHANGE_TIMEOUT_S = 2.0
"""How long a rank waits for its peers' digests. Digests that arrive later are evaluated at a later step boundary."""
MAX_STATE_DIGESTS = 4
_POLL_INTERVAL = timedelta(milliseconds=20)
_RowsBySlot = dict[int, list[int]]


class _RowHeader(NamedTuple):
    """The fields that precede the state ballot and the replay ballot in a rank's row of an exchange.

    Attributes:
        step: The step at which the row was sent.
        compare_interval: The proposed interval between comparisons, or 0 for no proposal.
        replay_interval: The proposed interval between replays, or 0 for no proposal.
        can_roll_back: Whether the rank has a snapshot, and its newest one is not past the last step at which the
            replicas agreed.
    """

    step: int
    compare_interval: int
    replay_interval: int
    can_roll_back: int


@dataclass(frozen=True, slots=True)
class _Check:
    """One digest that this rank submits for comparison. The default instance means that there is nothing to compare.

    Attributes:
        step: The step at which the digest was computed.
        what: The replayed part, as ``ReplayResult`` names it. Empty for a check of the training state.
        kind: The comparison key. Only checks with equal keys are compared.
        digest: The hash of the state or of the replay's result.
        changes: The value of ``ReplicaEngine.changes`` at this step, if it applies to the check.
    """

    step: int = 0
    what: str = ""
    kind: int = 0
    digest: int = 0
    changes: ProgramChanges | None = field(default=None, compare=False, repr=False)

    @property
    def is_replay(self) -> bool:
        return bool(self.what)

    @property
    def subject(self) -> str:
        return part_name(self.what) if self.what else STATE_SUBJECT


class LaneExchange:
    """All-gathers one row of integers from each rank of a lane, in a background thread.

    The exchange uses a dedicated process group in each epoch. It is not a collective unit, and the caller waits only
    for a limited time. A blocking collective could deadlock, because one rank may reach a step boundary alone, for
    example to evaluate the model while the other ranks wait in a barrier. If a replica dies, only some ranks may
    receive the rows, which merely costs one comparison.

    Attributes:
        done: Set when the last exchange has ended. Only then may the next one start.
        rows: The rows of the last exchange, by slot. Empty if it was interrupted.
    """

    def __init__(self, replicas: QuorumSession) -> None:
        self._replicas = replicas
        self._group_epoch: ConnectedEpoch | None = None
        self._group: GlooGroup | None = None
        self.rows: _RowsBySlot = {}

    def start(self, row: Sequence[int]) -> None:
        """Start an exchange with this rank's row, and return without waiting."""
        self.done = threading.Event()
        self.rows = {}
        active_epoch = self._replicas.connector.active
        local_row = torch.tensor(row, dtype=torch.int64, device="cpu")
        gather = functools.partial(self._gather, active_epoch, local_row, self.done, self.rows)
        self._replicas.threads.start(gather, "lmres-compare")

    def _gather(
        self, connected: ConnectedEpoch, local_row: torch.Tensor, done: threading.Event, rows_by_slot: _RowsBySlot
    ) -> None:
        """Run one exchange, connecting a new process group first if the epoch has changed.

        Args:
            connected: The epoch whose participants exchange rows.
            local_row: This rank's row.
            done: Set when the exchange has ended, even if it failed.
            rows_by_slot: Filled with the gathered rows on success.
        """
        connector = self._replicas.connector
        is_stopping = self._replicas.threads.stopping.is_set
        try:
            if self._group_epoch is not connected:
                self._close_group()
                self._group_epoch = connected
                self._group = connector.connect(connected, "compare", connected.participants)
            group = self._group
            if group is None:
                return

            rows = [torch.zeros_like(local_row) for _ in range(group.size)]
            work = group.start("allgather", [rows], [local_row])
            while not work.is_completed():  # poll here, because ``group.wait`` reports progress and could hide a hang
                has_epoch_ended = connector.active is not connected or has_lost_member(
                    connected.epoch, connector.newest.epoch
                )
                if group.is_broken or has_epoch_ended or is_stopping():
                    group.abort()
                    break
                with contextlib.suppress(RuntimeError):  # the poll timed out; ``group.wait`` raises real errors
                    work.wait(_POLL_INTERVAL)
            group.wait([work])
            rows_by_slot.update({slot: row.tolist() for slot, row in zip(connected.slots, rows, strict=True)})
        except (GroupBroken, RuntimeError) as error:
            log.debug(
                "skipping an interrupted corruption check in membership epoch %d: %s", connected.epoch.number, error
            )
            self._close_group()
        finally:
            done.set()

    def _close_group(self) -> None:
        group, self._group = self._group, None
        if group is not None:
            group.abort_and_wait()
            self._replicas.threads.start(group.free, "lmres-free")


class _CheckSchedule:
    """Chooses the intervals of comparisons and replays, so that their cost stays within the overhead budget.

    Both intervals count the step boundaries at which the replicas are equal, which occur every ``sync_every`` steps.

    Args:
        policy: Provides the overhead budget and the configured check interval.
        replicas: This process's quorum session, which holds the current comparison interval.
        fixed_interval: The policy's fixed snapshot interval, to use instead of the measured costs, or 0.
    """

    def __init__(self, policy: Policy, replicas: QuorumSession, fixed_interval: int) -> None:
        self._budget = policy.checkpoint.budget
        self._replicas = replicas
        self._fixed_interval = fixed_interval
        self._sync_every = replicas.config.sync_every
        self._min_interval = math.ceil(policy.detection.corruption.interval_steps / self._sync_every)
        self._replayer: ReplayControl | None = None
        self.compare_times_s: deque[float] = deque(maxlen=SAMPLE_WINDOW)
        self._last_timing: tuple[int, float] | None = None
        """The step and the time of the last boundary that was timed."""

    def start_replays(self, engine: ReplicaEngine, on_result: Callable[..., None]) -> None:
        if self._fixed_interval:
            interval = self._min_interval
        else:
            interval = interval_within_budget(cost_s=0.0, step_s=1.0, budget=1.0, min_interval=self._min_interval)
        self._replayer = engine.start_replays(interval * self._sync_every, on_result)

    def is_due(self, step: int) -> bool:
        """Return whether the replicas compare their states after ``step``."""
        if self._last_timing is None:
            self._last_timing = step, time.perf_counter()
        if self._fixed_interval > 0 and step % self._min_interval == 0:
            return True
        return step % (self._replicas.compare_interval * self._sync_every) == 0

    def propose_intervals(self, step: int, now_s: float, snapshot_interval: int | None) -> tuple[int, int]:
        """Return the intervals of comparisons and of replays that this rank can afford, 0 if it does not know yet."""
        if self._fixed_interval:
            return self._fixed_interval, 0

        previous_step, previous_s = self._last_timing or (step, now_s)
        self._last_timing = step, now_s
        if previous_step == step:
            return 0, 0
        replay_s = 0.0 if self._replayer is None else self._replayer.cost_s
        step_s = (now_s - previous_s) / (step - previous_step)
        sync_period_s = step_s * self._sync_every

        min_interval = self._min_interval
        if snapshot_interval is not None:
            min_interval = min(min_interval, snapshot_interval)
        compare_s = min(self.compare_times_s, default=0.0)
        compare_interval = interval_within_budget(
            compare_s, sync_period_s, STATE_BUDGET_SHARE * self._budget, min_interval
        )
        replay_interval = interval_within_budget(
            replay_s, sync_period_s, REPLAY_BUDGET_SHARE * self._budget, self._min_interval
        )
        return compare_interval, replay_interval

    def adopt_intervals(self, headers: Collection[_RowHeader]) -> None:
        """Adopt the shortest intervals that any rank proposed. The other ranks' costs include waiting for that rank."""
        compare_interval = min(
            (row.compare_interval for row in headers if row.compare_interval), default=self._replicas.compare_interval
        )
        self._replicas.set_compare_interval(compare_interval)
        replay_interval = min((row.replay_interval for row in headers if row.replay_interval), default=0)
        if replay_interval and self._replayer is not None:
            self._replayer.set_interval(max(replay_interval, compare_interval) * self._sync_every)


class _EvictionHistory:
    """The subjects for which earlier workers of this rank were evicted, persisted in the store under ``key``."""

    def __init__(self, store: RunStore, key: str) -> None:
        self._store = store
        self._key = key
        self._node_id = os.environ["LMRES_NODE_ID"]
        stored = json.loads(store.find(key) or "{}")
        self._evictions = {subject: RankEviction(*eviction) for subject, eviction in stored.items()}

    def is_exempt(self, check: _Check) -> bool:
        """Return whether another mismatch in the check's subject would be attributed to the program."""
        return check.subject in self._evictions and self._evictions[check.subject].exempts(self._node_id)

    def add(self, check: _Check, *, is_accused: bool) -> None:
        """Persist an eviction for the check's subject, with this node as the suspect if ``is_accused`` is set."""
        accused_node = self._node_id if is_accused else ""
        self._evictions[check.subject] = RankEviction(check.step, accused_node)
        self.save()

    def clear(self, check: _Check) -> bool:
        """Forget an eviction that this matching check supersedes, and return whether there was one."""
        is_cleared = check.subject in self._evictions and check.step >= self._evictions[check.subject].step
        if is_cleared:
            del self._evictions[check.subject]
        return is_cleared

    def save(self) -> None:
        try:
            self._store.set(self._key, json.dumps(dict(self._evictions)))
        except RuntimeError as error:
            log.warning(
                "failed to store the result of this rank's corruption check; a restarted worker will not know whether"
                " the rank differed from the other replicas: %s",
                error,
            )


class LaneCorruptionDetector:
    """Compares this rank's state and replays with those of its lane, and acts on a mismatch.

    Args:
        engine: Provides the program's models, optimizers and replays.
        replicas: This process's quorum session.
        store: The store that keeps the eviction history across worker restarts.
        policy: Provides the check interval, the overhead budget and the action on a mismatch.
        leave: Removes this replica from the quorum, and exits the worker.
        averaged_models: For LocalSGD and DiLoCo, returns the models that were just averaged. Only these are compared.
    """

    def __init__(
        self,
        engine: ReplicaEngine,
        replicas: QuorumSession,
        store: RunStore,
        policy: Policy,
        *,
        leave: Callable[[], None],
        averaged_models: Callable[[], list[torch.nn.Module]] | None = None,
    ) -> None:
        self._engine = engine
        self._replicas = replicas
        self._reporter = engine.reporter
        self._policy = policy
        self._leave = leave
        self._averaged_models = averaged_models

        fixed_interval = 0
        if policy.checkpoint.enabled and averaged_models is None and isinstance(policy.checkpoint.interval_steps, int):
            fixed_interval = policy.checkpoint.interval_steps
        self._schedule = _CheckSchedule(policy, replicas, fixed_interval)
        self._evictions = _EvictionHistory(store, f"removed/{self._global_rank(replicas.membership.local_member.slot)}")
        self._exchange = LaneExchange(replicas)
        self._pending_checks: tuple[_Check, _Check] | None = None
        """The state check and the replay check of the exchange in progress."""
        self._compared_step = 0
        """The newest step for which any rank of the lane has sent its digests."""
        self._agreed_step: int | None = None
        self._changes_when_equal = ProgramChanges()
        self._exchange_timeout_s = EXCHANGE_TIMEOUT_S
        self._state_checks: deque[_Check] = deque(maxlen=MAX_STATE_DIGESTS)
        self._last_replay: ReplayResult | None = None
        self._matched_subjects: set[str] = set()
        self._reported: set[tuple[str, str]] = set()
        """The reported pairs of subject and finding. A mismatch is removed once the replicas agree on the subject."""
        if policy.detection.corruption.replay and engine.is_protected:
            self._schedule.start_replays(engine, self._on_replay_result)

    def _global_rank(self, slot: int) -> int:
        """Return the global rank of this lane's process in ``slot``."""
        return slot * self._replicas.ranks.size + self._replicas.rank

    def _mark_reported(self, subject: str, finding: str) -> bool:
        """Mark a finding as reported, and return whether it is new."""
        is_new = (subject, finding) not in self._reported
        self._reported.add((subject, finding))
        return is_new

    def on_step_boundary(self, step: int) -> None:
        """Evaluate digests that arrived late, and run a comparison if one is due after ``step``."""
        if self._agreed_step is None:  # this process started with the same state as the other replicas
            self._agreed_step = max(0, step - 1)
        if self._pending_checks is not None:
            self._finish_exchange(0.0)
        if self._schedule.is_due(step):
            self._compare(step, self._exchange_timeout_s)

    def before_donation(self, step: int) -> None:
        """Compare the replicas before healing, so that a joining replica does not receive a corrupted state."""
        if self._policy.reactions.corruption == "replace":
            self._compare(step, self._policy.heartbeat.full_timeout_s)

    def _compare(self, step: int, timeout_s: float) -> None:
        """Send this rank's digests for ``step``, and evaluate the lane's digests if they arrive within the timeout."""
        engine = self._engine
        if self._pending_checks is not None or step <= self._compared_step or not engine.has_stepped:
            return

        start_s = time.perf_counter()
        # An unprotected replica cannot heal another replica, and its step count may differ from the quorum's.
        can_compare = engine.is_protected and len(self._replicas.slots) > 1
        if can_compare:
            checks = (self._make_state_check(step), self._take_replay_check())
        else:
            checks = (_Check(), _Check())

        can_roll_back = 0 <= engine.saved_step <= (self._agreed_step or 0)
        compare_interval, replay_interval = self._schedule.propose_intervals(step, start_s, engine.snapshot_interval)
        header = _RowHeader(step, compare_interval, replay_interval, can_roll_back)
        ballots = map(self._make_ballot, checks)
        self._exchange.start([*header, *itertools.chain(*ballots)])
        self._pending_checks = checks
        self._compared_step = step

        if self._finish_exchange(timeout_s):
            self._exchange_timeout_s = EXCHANGE_TIMEOUT_S
        else:
            # Wait less next time, because the program's ranks may never reach this boundary together.
            self._exchange_timeout_s /= 2
        # Do not time the first comparison, which also loads code and connects the group.
        if can_compare and len(self._state_checks) > 1:
            self._schedule.compare_times_s.append(time.perf_counter() - start_s)

    def _make_ballot(self, check: _Check) -> Ballot:
        if check.changes is None:
            changes = ProgramChanges()
        else:
            changes = check.changes.since(self._changes_when_equal)
        was_equal = check.subject in self._matched_subjects
        return Ballot(
            check.kind,
            check.digest,
            was_equal,
            self._evictions.is_exempt(check),
            writes=changes.writes,
            large_writes=changes.large_writes,
            rates=changes.rates,
            updates=changes.updates,
            rewrites=changes.rewrites,
        )

    def _make_state_check(self, step: int) -> _Check:
        """Digest the training state. Return an empty check if that fails, or if the replicas may differ by design."""
        if self._engine.replicas_may_diverge and self._averaged_models is None:
            return _Check()
        try:
            if self._averaged_models is not None:
                layout, digest = digest_state(self._averaged_models(), ())
            else:
                self._engine.drop_garbage()
                layout, digest = digest_state(self._engine.roots, self._engine.optimizers)
        except Exception as error:  # training continues without this comparison
            reraise_if_from_signal(error)
            if self._mark_reported(STATE_SUBJECT, "failed"):
                self._reporter.report_comparison_status(
                    f"its state cannot be digested: {explain_error(error):.300}", armed=False
                )
            return _Check()

        # Ranks with different unit counts are at different points in the program, and must not be compared.
        comparison_key = step, [tracker.num_finished for tracker in self._replicas.trackers], layout
        # Averaging removes any difference that the program's changes have caused.
        changes = self._engine.changes if self._averaged_models is None else None
        self._state_checks.append(_Check(step, "", _hash_int64(comparison_key), _hash_int64(digest), changes))
        return self._state_checks[-1]

    def _on_replay_result(self, **fields: Any) -> None:
        """Keep a replay's result for the next comparison, and report it if it was not reproducible on this rank."""
        replayed = ReplayResult(**fields)
        self._last_replay = replayed
        if not replayed.steady:
            self._report_difference(_Check(replayed.step, replayed.what), (), leaves=False)

    def _take_replay_check(self) -> _Check:
        """Consume the newest replay result. It is compared only between ranks whose states were equal at its step."""
        replayed, self._last_replay = self._last_replay, None
        if replayed is None or not replayed.what or not replayed.steady:
            return _Check()
        state_check = next((check for check in self._state_checks if check.step == replayed.step), None)
        if state_check is None:
            return _Check()
        return _Check(
            replayed.step, replayed.what, _hash_int64((state_check, replayed.what)), _hash_int64(replayed.digest)
        )

    def _finish_exchange(self, timeout_s: float) -> bool:
        """Wait up to ``timeout_s`` for the pending exchange, and evaluate it. Return whether it has ended."""
        assert self._pending_checks is not None
        exchange = self._exchange
        checks = self._pending_checks
        if not call_as_peer_wait(TimeLimit(timeout_s).wait, exchange.done.wait):
            return False
        self._pending_checks = None

        rows = exchange.rows  # keep a reference, because handling a mismatch may start another exchange
        if not rows:
            return True
        header_size = len(_RowHeader._fields)
        ballot_size = len(Ballot._fields)
        headers = {slot: _RowHeader(*row[:header_size]) for slot, row in rows.items()}
        self._compared_step = max(self._compared_step, *(header.step for header in headers.values()))
        self._schedule.adopt_intervals(headers.values())

        for index, check in enumerate(checks):
            offset = header_size + index * ballot_size
            ballots = {slot: Ballot(*row[offset : offset + ballot_size]) for slot, row in rows.items()}
            self._evaluate_ballots(check, ballots, headers)
        return True

    def _evaluate_ballots(self, check: _Check, ballots: dict[int, Ballot], headers: dict[int, _RowHeader]) -> None:
        slot = self._replicas.slot
        outcome = tally(ballots, slot)
        if outcome.result == "equal":
            self._on_match(check)
        elif outcome.result == "program":
            if self._mark_reported(check.subject, "program"):
                self._matched_subjects.discard(check.subject)
                self._reporter.report_comparison_status(
                    f"the program makes {check.subject} differ between replicas", armed=False
                )
        elif outcome.result in ("majority", "tie"):
            self._on_mismatch(check, outcome, headers)

    def _on_match(self, check: _Check) -> None:
        """Record that the replicas agree on the subject of a check."""
        subject = check.subject
        self._matched_subjects.add(subject)
        self._reported -= {(subject, "program"), (subject, "differs")}
        if not check.is_replay:
            self._agreed_step = check.step
            self._changes_when_equal = check.changes or ProgramChanges()
            if self._mark_reported(subject, "armed"):
                self._reporter.report_comparison_status(
                    "the state is compared with that of the other replicas", armed=True
                )
        if self._evictions.clear(check):
            self._replicas.threads.start(self._evictions.save, "lmres-note")

    def _on_mismatch(self, check: _Check, outcome: Tally, headers: dict[int, _RowHeader]) -> None:
        """Report a difference that the program does not explain, and leave the quorum if this replica must."""
        slot = self._replicas.slot
        if awaits_tiebreaker(outcome, is_replay=check.is_replay, lane_size=len(headers)):
            return
        can_roll_back = all(headers[voter].can_roll_back for voter in outcome.voters)
        evicted = slots_to_evict(outcome, can_roll_back=can_roll_back, is_replay=check.is_replay)

        if evicted and self._policy.reactions.corruption == "replace":
            # Use an empty exchange as a barrier. All ranks must have the digests before one leaves and breaks the
            # group.
            row_size = len(_RowHeader._fields) + 2 * len(Ballot._fields)
            self._exchange.start([0] * row_size)
            self._pending_checks = _Check(), _Check()
            self._finish_exchange(EXCHANGE_TIMEOUT_S)
            if slot in evicted:
                self._evict_self(check, outcome)
        elif self._mark_reported(check.subject, "differs"):
            reporters = outcome.outvoted or outcome.voters[:1]
            if slot in reporters:
                self._report_difference(check, outcome.groups, leaves=False)

    def _evict_self(self, check: _Check, outcome: Tally) -> None:
        """Withdraw this replica's suspect snapshots, report the mismatch, and leave the quorum."""
        # A restarted worker must not restore these snapshots.
        self._engine.invalidate_snapshots(after=self._agreed_step or 0)
        self._evictions.add(check, is_accused=outcome.blames_nodes)
        self._report_difference(check, outcome.groups, leaves=True)
        log.error(
            "possible silent data corruption: the replicas differ in %s after step %d; this replica leaves the quorum",
            check.subject,
            check.step,
        )
        self._leave()

    def _report_difference(self, check: _Check, groups: tuple[tuple[int, ...], ...], *, leaves: bool) -> None:
        """Report a mismatch to the agent.

        Args:
            check: The check that did not match.
            groups: The slots, grouped by equal digests. Empty if two replays on this rank differed from each other.
            leaves: Whether this replica leaves the quorum because of the mismatch.
        """
        kind: Literal["state", "replay", "once"]
        if not groups:
            kind = "once"
        elif check.is_replay:
            kind = "replay"
        else:
            kind = "state"

        ranks = tuple(tuple(map(self._global_rank, group)) for group in groups)
        rank = self._global_rank(self._replicas.slot)
        difference = ReplicasDiverged(
            check=kind, step=check.step, what=check.what, groups=ranks, rank=rank, leaves=leaves
        )
        self._reporter.report_difference(difference)


def _hash_int64(value: object) -> int:
    """Return a hash that fits into an int64, and is not 0."""
    digest = xxhash.xxh3_64_intdigest(repr(value).encode())
    return (digest >> 1) | 1
