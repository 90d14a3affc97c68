"""Compare this rank with the others of its lane now and then, and leave the training if it is wrong.

Each rank digests its parameters and optimizer state, and adds the result of its last replay. All ranks of the lane get
all digests and come to the same result (``vote.py``). A wrong rank reports itself to its agent and leaves, which the
others handle like a death. The replicas also compare their states before one of them gives its own to a newcomer.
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
from dataclasses import astuple, dataclass, field
from datetime import timedelta
from typing import Any, Literal, NamedTuple

import torch
import xxhash

from lmres.adapters.replica.checks import TimedReplayer, digest_state
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.gemini.protocol.certify import ReplayResult, part_name
from lmres.gemini.protocol.interval import REPLAY_COST_DECAY, SAMPLE_WINDOW
from lmres.gemini.protocol.program_changes import ProgramChanges
from lmres.link.messages import ReplicasDiverged
from lmres.policy.schema import Policy
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, call_as_peer_wait
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption.vote import (
    REPLAY_BUDGET_SHARE,
    STATE_BUDGET_SHARE,
    Ballot,
    RankEviction,
    Tally,
    interval_within_budget,
    slots_to_evict,
    tally,
)
from lmres.quorum.epoch import has_lost_member
from lmres.system.time_limit import TimeLimit
from lmres.system.torch_support import explain_error

log = logging.getLogger("lmres")

STATE_SUBJECT = "the state"
"""The subject that is no part of the model."""
EXCHANGE_TIMEOUT_S = 2.0
"""How long a rank waits for the digests of the others. If they come later, it reads them at a later boundary."""
MAX_STATE_DIGESTS = 4
_POLL_INTERVAL = timedelta(milliseconds=20)
_RowsBySlot = dict[int, list[int]]


class _RowHeader(NamedTuple):
    """What a rank sends besides its two ballots. ``every``, ``replays``: the intervals that it asks for, 0 for none."""

    step: int
    compare_interval: int
    replay_interval: int
    can_roll_back: int


@dataclass(frozen=True, slots=True)
class _Check:
    """One digest of this rank. ``what``: the replayed part as ``ReplayResult`` names it, empty for the state.
    ``changes``: see ``ReplicaEngine``."""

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
    """Gathers one row of numbers from each rank of a lane, in a thread and over a group of its own in each epoch.

    It is no unit, and its caller waits only for a limited time. One rank may reach a boundary alone, for example to
    evaluate the model while the others wait in a barrier: a collective that must finish would then wait for ever. After
    a death some ranks may have the rows and others not, which only costs one comparison.

    Attributes:
        over: Is set when the last gathering has ended. Only then the next one may start.
        rows: Its result by slot. Empty if the epoch has ended before.
    """

    def __init__(self, replicas: QuorumSession) -> None:
        self._replicas = replicas
        self._group_epoch: ConnectedEpoch | None = None
        self._group: GlooGroup | None = None
        self.rows: _RowsBySlot = {}

    def start(self, row: Sequence[int]) -> None:
        self.done = threading.Event()
        self.rows = {}
        active_epoch = self._replicas.connector.active
        local_row = torch.tensor(row, dtype=torch.int64, device="cpu")
        gather = functools.partial(self._gather, active_epoch, local_row, self.done, self.rows)
        self._replicas.threads.start(gather, "lmres-compare")

    def _gather(
        self, connected: ConnectedEpoch, local_row: torch.Tensor, done: threading.Event, rows_by_slot: _RowsBySlot
    ) -> None:
        connector = self._replicas.connector
        is_leaving = self._replicas.threads.stopping.is_set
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
            while not work.is_completed():  # ``wait`` would count as progress, and could hide a hang
                has_epoch_ended = connector.active is not connected or has_lost_member(
                    connected.epoch, connector.newest.epoch
                )
                if group.is_broken or has_epoch_ended or is_leaving():
                    group.abort()
                    break
                with contextlib.suppress(RuntimeError):  # not over yet; ``wait`` below raises a real error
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
    """Chooses the intervals of comparisons and replays from their costs. Both count the boundaries at which the
    replicas are equal. ``fixed``: the policy's interval of snapshots, if that counts instead, else 0."""

    def __init__(self, policy: Policy, replicas: QuorumSession, fixed_interval: int) -> None:
        self._budget = policy.checkpoint.overhead_budget
        self._replicas = replicas
        self._fixed_interval = fixed_interval
        self._sync_every = replicas.config.sync_every
        self._min_interval = math.ceil(policy.detection.corruption.interval_steps / self._sync_every)
        self._replayer: TimedReplayer | None = None
        self.compare_times_s: deque[float] = deque(maxlen=SAMPLE_WINDOW)
        self._replay_s = 0.0
        self._last_timing: tuple[int, float] | None = None
        """The step and the time of the last boundary that was timed."""

    def start_replays(self, engine: ReplicaEngine, on_result: Callable[..., None]) -> None:
        if self._fixed_interval:
            interval = self._min_interval
        else:
            interval = interval_within_budget(cost_s=0.0, step_s=1.0, budget=1.0, min_interval=self._min_interval)
        self._replayer = engine.start_replays(interval * self._sync_every, on_result)

    def is_due(self, step: int) -> bool:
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
        if self._replayer is not None:  # most spans have no replay
            self._replay_s = max(self._replayer.take_elapsed_s(), REPLAY_COST_DECAY * self._replay_s)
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
            self._replay_s, sync_period_s, REPLAY_BUDGET_SHARE * self._budget, self._min_interval
        )
        return compare_interval, replay_interval

    def adopt_intervals(self, headers: Collection[_RowHeader]) -> None:
        """Take the shortest intervals that a rank asks for: the costs of the others include their wait for it."""
        compare_interval = min(
            (row.compare_interval for row in headers if row.compare_interval), default=self._replicas.compare_interval
        )
        self._replicas.set_compare_interval(compare_interval)
        replay_interval = min((row.replay_interval for row in headers if row.replay_interval), default=0)
        if replay_interval and self._replayer is not None:
            self._replayer.set_interval(max(replay_interval, compare_interval) * self._sync_every)


class _EvictionHistory:
    """The subjects for which earlier workers of this rank were removed. The store keeps them under ``key``."""

    def __init__(self, store: RunStore, key: str) -> None:
        self._store = store
        self._key = key
        self._node_id = os.environ["LMRES_NODE_ID"]
        stored = json.loads(store.find(key) or "{}")
        self._evictions = {subject: RankEviction(*removal) for subject, removal in stored.items()}

    def is_exempt(self, check: _Check) -> bool:
        return check.subject in self._evictions and self._evictions[check.subject].exempts(self._node_id)

    def add(self, check: _Check, *, is_accused: bool) -> None:
        accused_node = self._node_id if is_accused else ""
        self._evictions[check.subject] = RankEviction(check.step, accused_node)
        self.save()

    def clear(self, check: _Check) -> bool:
        """Forget a removal, because the replicas have agreed since. Return whether there was one."""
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
    """One rank's part in the comparisons of its lane.

    Args:
        program: The store for what concerns the program of all replicas.
        leave: Ends this replica.
        averaged: Returns the models that were averaged last, if the replicas are equal only then.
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
        self._report = engine.reporter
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
        """The checks in the exchange that is not over yet."""
        self._compared_step = 0
        """The newest step for which any rank of the lane has sent its digests."""
        self._agreed_step: int | None = None
        self._changes_when_equal = ProgramChanges()
        self._exchange_timeout_s = EXCHANGE_TIMEOUT_S
        self._state_checks: deque[_Check] = deque(maxlen=MAX_STATE_DIGESTS)
        self._last_replay: ReplayResult | None = None
        self._matched_subjects: set[str] = set()
        self._reported: set[tuple[str, str]] = set()
        """What was reported of a subject. Differences are forgotten when the replicas agree on it."""
        if policy.detection.corruption.replay and engine.is_protected:
            self._schedule.start_replays(engine, self._on_replay_result)

    def _global_rank(self, slot: int) -> int:
        """Return the program's rank of the process that this lane has in a slot."""
        return slot * self._replicas.ranks.size + self._replicas.rank

    def _mark_reported(self, subject: str, finding: str) -> bool:
        """Note a finding as reported, and return whether it was not before."""
        is_new = (subject, finding) not in self._reported
        self._reported.add((subject, finding))
        return is_new

    def on_step_boundary(self, step: int) -> None:
        """Compare if that is due. ``step`` steps are over."""
        if self._agreed_step is None:  # the state with which this process began is that of the others
            self._agreed_step = max(0, step - 1)
        if self._pending_checks is not None:
            self._finish_exchange(0.0)
        if self._schedule.is_due(step):
            self._compare(step, self._exchange_timeout_s)

    def before_donation(self, step: int) -> None:
        """Compare before a newcomer gets the state, so that it does not get a wrong one."""
        if self._policy.detection.corruption.action == "replace":
            self._compare(step, self._policy.heartbeat.timeout_s)

    def _compare(self, step: int, timeout_s: float) -> None:
        engine = self._engine
        if self._pending_checks is not None or step <= self._compared_step or not engine.has_stepped:
            return

        start_s = time.perf_counter()
        # Without protection this replica could heal no other one, and its steps may not be those of the others.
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
            self._exchange_timeout_s /= 2  # the program may keep its ranks apart each time
        if can_compare and len(self._state_checks) > 1:  # the first one also loads code and connects
            self._schedule.compare_times_s.append(time.perf_counter() - start_s)

    def _make_ballot(self, check: _Check) -> Ballot:
        if check.changes is None:
            changes = ProgramChanges()
        else:
            changes = check.changes.since(self._changes_when_equal)
        was_equal = check.subject in self._matched_subjects
        return Ballot(check.kind, check.digest, was_equal, self._evictions.is_exempt(check), *astuple(changes))

    def _make_state_check(self, step: int) -> _Check:
        if self._engine.may_differ and self._averaged_models is None:
            return _Check()
        try:
            if self._averaged_models is not None:
                layout, digest = digest_state(self._averaged_models(), ())
            else:
                layout, digest = digest_state(self._engine.roots, self._engine.optimizers)
        except Exception as error:  # the training goes on without this comparison
            reraise_if_from_signal(error)
            if self._mark_reported(STATE_SUBJECT, "failed"):
                self._report.report_comparison_status(
                    f"its state cannot be digested: {explain_error(error):.300}", armed=False
                )
            return _Check()

        # Ranks that have finished other collectives are at another place of the program.
        comparison_key = step, [tracker.num_finished for tracker in self._replicas.trackers], layout
        changes = self._engine.changes if self._averaged_models is None else None  # an average removes all differences
        self._state_checks.append(_Check(step, "", _hash_int64(comparison_key), _hash_int64(digest), changes))
        return self._state_checks[-1]

    def _on_replay_result(self, **fields: Any) -> None:
        replayed = ReplayResult(**fields)
        self._last_replay = replayed
        if not replayed.steady:
            self._report_difference(_Check(replayed.step, replayed.what), (), leaves=False)

    def _take_replay_check(self) -> _Check:
        """Return the newest replay. It is compared only between ranks whose states were equal at its step."""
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
        """Act on the digests of the others, if they come within this time. Return whether the exchange is over."""
        assert self._pending_checks is not None
        exchange = self._exchange
        checks = self._pending_checks
        if not call_as_peer_wait(TimeLimit(timeout_s).wait, exchange.done.wait):
            return False
        self._pending_checks = None

        rows = exchange.rows  # a judgement may start the next exchange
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
                self._report.report_comparison_status(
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
                self._report.report_comparison_status(
                    "the state is compared with that of the other replicas", armed=True
                )
        if self._evictions.clear(check):
            self._replicas.threads.start(self._evictions.save, "lmres-note")

    def _on_mismatch(self, check: _Check, outcome: Tally, headers: dict[int, _RowHeader]) -> None:
        """Report a difference that the program does not explain, and leave the quorum if this replica must."""
        slot = self._replicas.slot
        voters = [voter for group in outcome.groups for voter in group]
        if check.is_replay:
            if outcome.result == "tie" and len(voters) < len(headers):
                return  # a new replica can decide at the next turn of this part
            evicted = outcome.outvoted
        else:
            can_roll_back = all(headers[voter].can_roll_back for voter in voters)
            evicted = slots_to_evict(outcome, can_roll_back=can_roll_back)

        if evicted and self._policy.detection.corruption.action == "replace":
            # All ranks must have the digests before one leaves, because that ends the exchange.
            row_size = len(_RowHeader._fields) + 2 * len(Ballot._fields)
            self._exchange.start([0] * row_size)
            self._pending_checks = _Check(), _Check()
            self._finish_exchange(EXCHANGE_TIMEOUT_S)
            if slot in evicted:
                self._evict_self(check, outcome)
        elif self._mark_reported(check.subject, "differs"):
            reporters = outcome.outvoted or voters[:1]
            if slot in reporters:
                self._report_difference(check, outcome.groups, leaves=False)

    def _evict_self(self, check: _Check, outcome: Tally) -> None:
        """Withdraw this replica's suspect snapshots, report the mismatch, and leave the quorum."""
        self._engine.invalidate_snapshots(after=self._agreed_step or 0)  # no later process may restore those
        self._evictions.add(check, is_accused=bool(outcome.outvoted) and outcome.was_equal)
        self._report_difference(check, outcome.groups, leaves=True)
        log.error(
            "possible silent data corruption: the replicas differ in %s after step %d; this replica leaves the quorum",
            check.subject,
            check.step,
        )
        self._leave()

    def _report_difference(self, check: _Check, groups: tuple[tuple[int, ...], ...], *, leaves: bool) -> None:
        """Report a difference. Without ``groups``, two replays of this rank have differed from each other."""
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
        self._report.report_difference(difference)


def _hash_int64(value: object) -> int:
    """Return a hash that fits into an int64, and is not 0."""
    digest = xxhash.xxh3_64_intdigest(repr(value).encode())
    return (digest >> 1) | 1
