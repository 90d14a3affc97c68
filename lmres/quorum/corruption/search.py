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

from lmres.adapters.replica.checks import TimedPlayer, digest_state
from lmres.adapters.replica.engine import ReplicaEngine
from lmres.adapters.runtime.interrupts import pass_on
from lmres.gemini.protocol.certify import Replayed, part_name
from lmres.gemini.protocol.pace import FADES, RECENT
from lmres.gemini.protocol.program_changes import ProgramChanges
from lmres.link.messages import Difference
from lmres.policy.schema import Policy
from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken, as_wait
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption.vote import (
    REPLAY_SHARE,
    STATE_SHARE,
    Ballot,
    RankRemoval,
    Tally,
    interval_for,
    leaving,
    tally,
)
from lmres.quorum.epoch import has_lost
from lmres.system.time_limit import TimeLimit
from lmres.system.torch_names import describe

log = logging.getLogger("lmres")

STATE = "the state"
"""The subject that is no part of the model."""
WAIT_S = 2.0
"""How long a rank waits for the digests of the others. If they come later, it reads them at a later boundary."""
FEW_DIGESTS = 4
_POLL = timedelta(milliseconds=20)
_Numbers = dict[int, list[int]]


class _Row(NamedTuple):
    """What a rank sends besides its two ballots. ``every``, ``replays``: the intervals that it asks for, 0 for none."""

    step: int
    every: int
    replays: int
    can_go_back: int


@dataclass(frozen=True, slots=True)
class _Check:
    """One digest of this rank. ``what``: the replayed part as ``Replayed`` names it, empty for the state.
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
        return part_name(self.what) if self.what else STATE


class LaneExchange:
    """Gathers one row of numbers from each rank of a lane, in a thread and over a group of its own in each epoch.

    It is no unit, and its caller waits only for a limited time. One rank may reach a boundary alone, for example to
    evaluate the model while the others wait in a barrier: a collective that must finish would then wait for ever. After
    a death some ranks may have the rows and others not, which only costs one comparison.

    Attributes:
        over: Is set when the last gathering has ended. Only then the next one may start.
        rows: Its result by slot. Empty if the epoch has ended before.
    """

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._connected_in: ConnectedEpoch | None = None
        self._group: GlooGroup | None = None
        self.rows: _Numbers = {}

    def start(self, row: Sequence[int]) -> None:
        self.over = threading.Event()
        self.rows = {}
        active_epoch = self._replicas.connector.now
        local_row = torch.tensor(row, dtype=torch.int64, device="cpu")
        gather = functools.partial(self._gather, active_epoch, local_row, self.over, self.rows)
        self._replicas.threads.start(gather, "lmres-compare")

    def _gather(self, now: ConnectedEpoch, mine: torch.Tensor, over: threading.Event, found: _Numbers) -> None:
        connector = self._replicas.connector
        is_leaving = self._replicas.threads.leaving.is_set
        try:
            if self._connected_in is not now:
                self._drop()
                self._connected_in = now
                self._group = connector.connect(now, "compare", now.present)
            group = self._group
            if group is None:
                return

            rows = [torch.zeros_like(mine) for _ in range(group.size)]
            work = group.start("allgather", [rows], [mine])
            while not work.is_completed():  # ``wait`` would count as progress, and could hide a hang
                has_epoch_ended = connector.now is not now or has_lost(now.epoch, connector.newest.epoch)
                if group.is_broken or has_epoch_ended or is_leaving():
                    group.cut()
                    break
                with contextlib.suppress(RuntimeError):  # not over yet; ``wait`` below raises a real error
                    work.wait(_POLL)
            group.wait([work])
            found.update({slot: row.tolist() for slot, row in zip(now.slots, rows, strict=True)})
        except (GroupBroken, RuntimeError) as error:
            log.debug("skipping an interrupted corruption check in membership epoch %d: %s", now.epoch.number, error)
            self._drop()
        finally:
            over.set()

    def _drop(self) -> None:
        group, self._group = self._group, None
        if group is not None:
            group.leave()
            self._replicas.threads.start(group.free, "lmres-free")


class _Pace:
    """Chooses the intervals of comparisons and replays from their costs. Both count the boundaries at which the
    replicas are equal. ``fixed``: the policy's interval of snapshots, if that counts instead, else 0."""

    def __init__(self, policy: Policy, replicas: Replicas, fixed: int) -> None:
        self._budget = policy.checkpoint.overhead_budget
        self._replicas = replicas
        self._fixed = fixed
        self._round = replicas.rules.enters_every
        self._least = math.ceil(policy.detection.corruption.interval_steps / self._round)
        self._player: TimedPlayer | None = None
        self.compared_s: deque[float] = deque(maxlen=RECENT)
        self._replay_s = 0.0
        self._since: tuple[int, float] | None = None
        """The step and the time of the last boundary that was timed."""

    def start_replays(self, engine: ReplicaEngine, tell: Callable[..., None]) -> None:
        if self._fixed:
            interval = self._least
        else:
            interval = interval_for(cost_s=0.0, step_s=1.0, share=1.0, least=self._least)
        self._player = engine.start_replays(interval * self._round, tell)

    def is_due(self, step: int) -> bool:
        if self._since is None:
            self._since = step, time.perf_counter()
        if self._fixed > 0 and step % self._least == 0:
            return True
        return step % (self._replicas.compares_every * self._round) == 0

    def wanted(self, step: int, now_s: float, snapshot_interval: int | None) -> tuple[int, int]:
        """Return the intervals of comparisons and of replays that this rank can afford, 0 if it does not know yet."""
        if self._fixed:
            return self._fixed, 0

        previous_step, previous_s = self._since or (step, now_s)
        self._since = step, now_s
        if previous_step == step:
            return 0, 0
        if self._player is not None:  # most spans have no replay
            self._replay_s = max(self._player.take_spent_s(), FADES * self._replay_s)
        step_s = (now_s - previous_s) / (step - previous_step)
        sync_period_s = step_s * self._round

        min_interval = self._least
        if snapshot_interval is not None:
            min_interval = min(min_interval, snapshot_interval)
        compare_s = min(self.compared_s, default=0.0)
        compare_interval = interval_for(compare_s, sync_period_s, STATE_SHARE * self._budget, min_interval)
        replay_interval = interval_for(self._replay_s, sync_period_s, REPLAY_SHARE * self._budget, self._least)
        return compare_interval, replay_interval

    def agree(self, rows: Collection[_Row]) -> None:
        """Take the shortest intervals that a rank asks for: the costs of the others include their wait for it."""
        compare_interval = min((row.every for row in rows if row.every), default=self._replicas.compares_every)
        self._replicas.compare_every(compare_interval)
        replay_interval = min((row.replays for row in rows if row.replays), default=0)
        if replay_interval and self._player is not None:
            self._player.play_every(max(replay_interval, compare_interval) * self._round)


class _Removals:
    """The subjects for which earlier workers of this rank were removed. The store keeps them under ``key``."""

    def __init__(self, store: RunStore, key: str) -> None:
        self._store = store
        self._key = key
        self._node_id = os.environ["LMRES_NODE_ID"]
        stored = json.loads(store.find(key) or "{}")
        self._removals = {subject: RankRemoval(*removal) for subject, removal in stored.items()}

    def excuse(self, check: _Check) -> bool:
        return check.subject in self._removals and self._removals[check.subject].excuses(self._node_id)

    def add(self, check: _Check, *, is_accused: bool) -> None:
        accused_node = self._node_id if is_accused else ""
        self._removals[check.subject] = RankRemoval(check.step, accused_node)
        self.store()

    def clear(self, check: _Check) -> bool:
        """Forget a removal, because the replicas have agreed since. Return whether there was one."""
        is_cleared = check.subject in self._removals and check.step >= self._removals[check.subject].step
        if is_cleared:
            del self._removals[check.subject]
        return is_cleared

    def store(self) -> None:
        try:
            self._store.set(self._key, json.dumps(dict(self._removals)))
        except RuntimeError as error:
            log.warning(
                "failed to store the result of this rank's corruption check; a restarted worker will not know whether"
                " the rank differed from the other replicas: %s",
                error,
            )


class CorruptionSearch:
    """One rank's part in the comparisons of its lane.

    Args:
        program: The store for what concerns the program of all replicas.
        leave: Ends this replica.
        averaged: Returns the models that were averaged last, if the replicas are equal only then.
    """

    def __init__(
        self,
        engine: ReplicaEngine,
        replicas: Replicas,
        program: RunStore,
        policy: Policy,
        *,
        leave: Callable[[], None],
        averaged: Callable[[], list[torch.nn.Module]] | None = None,
    ) -> None:
        self._engine = engine
        self._replicas = replicas
        self._report = engine.report
        self._policy = policy
        self._leave = leave
        self._averaged = averaged

        fixed_interval = 0
        if policy.checkpoint.enabled and averaged is None and isinstance(policy.checkpoint.interval_steps, int):
            fixed_interval = policy.checkpoint.interval_steps
        self._pace = _Pace(policy, replicas, fixed_interval)
        self._removals = _Removals(program, f"removed/{self._rank(replicas.membership.me.slot)}")
        self._exchange = LaneExchange(replicas)
        self._open: tuple[_Check, _Check] | None = None
        """The checks in the exchange that is not over yet."""
        self._compared_step = 0
        """The newest step for which any rank of the lane has sent its digests."""
        self._agreed_step: int | None = None
        self._changes_when_equal = ProgramChanges()
        self._wait_s = WAIT_S
        self._states: deque[_Check] = deque(maxlen=FEW_DIGESTS)
        self._replayed: Replayed | None = None
        self._equal: set[str] = set()
        self._reported: set[tuple[str, str]] = set()
        """What was reported of a subject. Differences are forgotten when the replicas agree on it."""
        if policy.detection.corruption.replay and engine.is_protected:
            self._pace.start_replays(engine, self._note_replay)

    def _rank(self, slot: int) -> int:
        """Return the program's rank of the process that this lane has in a slot."""
        return slot * self._replicas.ranks.size + self._replicas.rank

    def _is_news(self, subject: str, finding: str) -> bool:
        """Note a finding as reported, and return whether it was not before."""
        is_new = (subject, finding) not in self._reported
        self._reported.add((subject, finding))
        return is_new

    def at_boundary(self, step: int) -> None:
        """Compare if that is due. ``step`` steps are over."""
        if self._agreed_step is None:  # the state with which this process began is that of the others
            self._agreed_step = max(0, step - 1)
        if self._open is not None:
            self._finish(0.0)
        if self._pace.is_due(step):
            self._compare(step, self._wait_s)

    def before_giving(self, step: int) -> None:
        """Compare before a newcomer gets the state, so that it does not get a wrong one."""
        if self._policy.detection.corruption.action == "replace":
            self._compare(step, self._policy.heartbeat.timeout_s)

    def _compare(self, step: int, wait_s: float) -> None:
        engine = self._engine
        if self._open is not None or step <= self._compared_step or not engine.has_stepped:
            return

        start_s = time.perf_counter()
        # Without protection this replica could heal no other one, and its steps may not be those of the others.
        can_compare = engine.is_protected and len(self._replicas.slots) > 1
        if can_compare:
            checks = (self._state(step), self._replay())
        else:
            checks = (_Check(), _Check())

        can_roll_back = 0 <= engine.saved_step <= (self._agreed_step or 0)
        compare_interval, replay_interval = self._pace.wanted(step, start_s, engine.snapshot_interval)
        header = _Row(step, compare_interval, replay_interval, can_roll_back)
        ballots = map(self._ballot, checks)
        self._exchange.start([*header, *itertools.chain(*ballots)])
        self._open = checks
        self._compared_step = step

        if self._finish(wait_s):
            self._wait_s = WAIT_S
        else:
            self._wait_s /= 2  # the program may keep its ranks apart each time
        if can_compare and len(self._states) > 1:  # the first one also loads code and connects
            self._pace.compared_s.append(time.perf_counter() - start_s)

    def _ballot(self, check: _Check) -> Ballot:
        if check.changes is None:
            changes = ProgramChanges()
        else:
            changes = check.changes.since(self._changes_when_equal)
        was_equal = check.subject in self._equal
        return Ballot(check.kind, check.digest, was_equal, self._removals.excuse(check), *astuple(changes))

    def _state(self, step: int) -> _Check:
        if self._engine.may_differ and self._averaged is None:
            return _Check()
        try:
            if self._averaged is not None:
                layout, digest = digest_state(self._averaged(), ())
            else:
                layout, digest = digest_state(self._engine.roots, self._engine.optimizers)
        except Exception as error:  # the training goes on without this comparison
            pass_on(error)
            if self._is_news(STATE, "failed"):
                self._report.compared(f"its state cannot be digested: {describe(error):.300}", armed=False)
            return _Check()

        # Ranks that have finished other collectives are at another place of the program.
        comparison_key = step, [tracker.finished for tracker in self._replicas.units], layout
        changes = self._engine.changes if self._averaged is None else None  # an average removes all differences
        self._states.append(_Check(step, "", _number(comparison_key), _number(digest), changes))
        return self._states[-1]

    def _note_replay(self, **fields: Any) -> None:
        replayed = Replayed(**fields)
        self._replayed = replayed
        if not replayed.steady:
            self._tell(_Check(replayed.step, replayed.what), (), leaves=False)

    def _replay(self) -> _Check:
        """Return the newest replay. It is compared only between ranks whose states were equal at its step."""
        replayed, self._replayed = self._replayed, None
        if replayed is None or not replayed.what or not replayed.steady:
            return _Check()
        state_check = next((check for check in self._states if check.step == replayed.step), None)
        if state_check is None:
            return _Check()
        return _Check(replayed.step, replayed.what, _number((state_check, replayed.what)), _number(replayed.digest))

    def _finish(self, wait_s: float) -> bool:
        """Act on the digests of the others, if they come within this time. Return whether the exchange is over."""
        assert self._open is not None
        exchange = self._exchange
        checks = self._open
        if not as_wait(TimeLimit(wait_s).wait, exchange.over.wait):
            return False
        self._open = None

        rows = exchange.rows  # a judgement may start the next exchange
        if not rows:
            return True
        header_size = len(_Row._fields)
        ballot_size = len(Ballot._fields)
        headers = {slot: _Row(*row[:header_size]) for slot, row in rows.items()}
        self._compared_step = max(self._compared_step, *(header.step for header in headers.values()))
        self._pace.agree(headers.values())

        for index, check in enumerate(checks):
            offset = header_size + index * ballot_size
            ballots = {slot: Ballot(*row[offset : offset + ballot_size]) for slot, row in rows.items()}
            self._judge(check, ballots, headers)
        return True

    def _judge(self, check: _Check, ballots: dict[int, Ballot], rows: dict[int, _Row]) -> None:
        slot = self._replicas.slot
        outcome = tally(ballots, slot)
        if outcome.result == "equal":
            self._on_match(check)
        elif outcome.result == "program":
            if self._is_news(check.subject, "program"):
                self._equal.discard(check.subject)
                self._report.compared(f"the program makes {check.subject} differ between replicas", armed=False)
        elif outcome.result in ("majority", "tie"):
            self._on_mismatch(check, outcome, rows)

    def _on_match(self, check: _Check) -> None:
        """Record that the replicas agree on the subject of a check."""
        subject = check.subject
        self._equal.add(subject)
        self._reported -= {(subject, "program"), (subject, "differs")}
        if not check.is_replay:
            self._agreed_step = check.step
            self._changes_when_equal = check.changes or ProgramChanges()
            if self._is_news(subject, "armed"):
                self._report.compared("the state is compared with that of the other replicas", armed=True)
        if self._removals.clear(check):
            self._replicas.threads.start(self._removals.store, "lmres-note")

    def _on_mismatch(self, check: _Check, outcome: Tally, headers: dict[int, _Row]) -> None:
        """Report a difference that the program does not explain, and leave the quorum if this replica must."""
        slot = self._replicas.slot
        voters = [voter for group in outcome.groups for voter in group]
        if check.is_replay:
            if outcome.result == "tie" and len(voters) < len(headers):
                return  # a new replica can decide at the next turn of this part
            evicted = outcome.wrong
        else:
            can_roll_back = all(headers[voter].can_go_back for voter in voters)
            evicted = leaving(outcome, can_go_back=can_roll_back)

        if evicted and self._policy.detection.corruption.action == "replace":
            # All ranks must have the digests before one leaves, because that ends the exchange.
            row_size = len(_Row._fields) + 2 * len(Ballot._fields)
            self._exchange.start([0] * row_size)
            self._open = _Check(), _Check()
            self._finish(WAIT_S)
            if slot in evicted:
                self._evict_self(check, outcome)
        elif self._is_news(check.subject, "differs"):
            reporters = outcome.wrong or voters[:1]
            if slot in reporters:
                self._tell(check, outcome.groups, leaves=False)

    def _evict_self(self, check: _Check, outcome: Tally) -> None:
        """Withdraw this replica's suspect snapshots, report the mismatch, and leave the quorum."""
        self._engine.withdraw_snapshots(after=self._agreed_step or 0)  # no later process may restore those
        self._removals.add(check, is_accused=bool(outcome.wrong) and outcome.was_equal)
        self._tell(check, outcome.groups, leaves=True)
        log.error(
            "possible silent data corruption: the replicas differ in %s after step %d; this replica leaves the quorum",
            check.subject,
            check.step,
        )
        self._leave()

    def _tell(self, check: _Check, groups: tuple[tuple[int, ...], ...], *, leaves: bool) -> None:
        """Report a difference. Without ``groups``, two replays of this rank have differed from each other."""
        kind: Literal["state", "replay", "once"]
        if not groups:
            kind = "once"
        elif check.is_replay:
            kind = "replay"
        else:
            kind = "state"

        ranks = tuple(tuple(map(self._rank, group)) for group in groups)
        rank = self._rank(self._replicas.slot)
        difference = Difference(check=kind, step=check.step, what=check.what, groups=ranks, rank=rank, leaves=leaves)
        self._report.differs(difference)


def _number(value: object) -> int:
    """Return a hash that fits into an int64, and is not 0."""
    digest = xxhash.xxh3_64_intdigest(repr(value).encode())
    return (digest >> 1) | 1
