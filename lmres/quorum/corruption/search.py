"""Compare this rank with the others of its lane now and then, and leave the training if it is wrong.

Each rank digests its parameters and optimizer state, and adds the result of its last replay. All ranks of the lane get
all digests and come to the same result (``vote.py``). A wrong rank reports itself to its agent and leaves, which the
others handle like a death. The replicas also compare their states before one of them gives its own to a newcomer.
"""

from __future__ import annotations

import json
import logging
import os
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import xxhash

from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.layout import equals
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import quiet
from lmres.adapters.program.engine import ProgramEngine
from lmres.adapters.replay import machine
from lmres.adapters.replay.digests import LateDigest
from lmres.adapters.replay.player import Player
from lmres.adapters.runtime.interrupts import pass_on
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.gemini.protocol.certify import Replayed, part_name
from lmres.gemini.protocol.pace import FADES, RECENT
from lmres.link.messages import Difference
from lmres.policy.schema import Corruption, Policy
from lmres.quorum.collectives.gloo import as_wait
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.corruption.exchange import Gathering, LaneExchange
from lmres.quorum.corruption.vote import REPLAY_SHARE, STATE_SHARE, Ballot, RankRemoval, interval_for, leaving, tally
from lmres.system.time_limit import TimeLimit
from lmres.system.torch_names import describe

log = logging.getLogger("lmres")

STATE = "the state"
"""The subject that is no part of the model."""
WAIT_S = 2.0
"""How long a rank waits for the digests of the others. If they come later, it reads them at a later boundary."""
FEW_DIGESTS = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class SearchSettings:
    """``budget``: ``checkpoint.overhead_budget``. ``capture_steps``: a fixed interval of captures, 0 if the intervals
    are measured. ``timeout_s``: how long a replica may be silent."""

    policy: Corruption
    budget: float
    capture_steps: int
    timeout_s: float

    @staticmethod
    def of(policy: Policy) -> SearchSettings | None:
        """Return the settings of a policy, None if it turns detection off."""
        checkpoint, fixed = policy.checkpoint, policy.checkpoint.interval_steps
        if not policy.detection.enabled:
            return None
        return SearchSettings(
            policy=policy.detection.corruption,
            budget=checkpoint.overhead_budget,
            capture_steps=fixed if isinstance(fixed, int) and checkpoint.enabled else 0,
            timeout_s=policy.heartbeat.timeout_s,
        )


class _Row(NamedTuple):
    """What a rank sends besides its two ballots. ``every``, ``replays``: the intervals that it asks for, 0 for none."""

    step: int
    every: int
    replays: int
    can_go_back: int


@dataclass(frozen=True, slots=True)
class _Check:
    """``what``: see ``Replayed``; empty for the state."""

    step: int = 0
    what: str = ""
    kind: int = 0
    digest: int = 0

    @property
    def subject(self) -> str:
        return part_name(self.what) if self.what else STATE


@dataclass(slots=True)
class _Costs:
    """Seconds for the last comparisons and for a replay, and the step and time of the last boundary that was timed."""

    compared_s: deque[float] = field(default_factory=lambda: deque(maxlen=RECENT))
    replay_s: float = 0.0
    since: tuple[int, float] | None = None


class _TimedPlayer(Player):
    spent_s = 0.0

    def at_boundary(self, step: int, roots: list[Any], arguments: tuple[Any, Any]) -> None:
        began = time.perf_counter()
        super().at_boundary(step, roots, arguments)
        self.spent_s += time.perf_counter() - began + self.take_device_s()


class CorruptionSearch:
    """``program``: the store for what concerns the program of all replicas. ``leave`` ends this replica. ``averaged``
    returns the models that were averaged last, if the replicas are equal only then."""

    def __init__(
        self,
        engine: ProgramEngine,
        checkpointer: Checkpointer,
        replicas: Replicas,
        program: RunStore,
        report: Reporter,
        settings: SearchSettings,
        *,
        leave: Callable[[], None],
        averaged: Callable[[], list[Any]] | None = None,
    ) -> None:
        self._engine, self._replicas, self._program, self._report = engine, replicas, program, report
        self._protection = checkpointer
        self._settings, self._leave, self._averaged = settings, leave, averaged
        self._is_fixed = settings.capture_steps > 0 and averaged is None
        self._node_id = os.environ["LMRES_NODE_ID"]
        self._exchange = LaneExchange(replicas)
        self._open: tuple[Gathering, tuple[_Check, _Check]] | None = None
        self._compared_step = 0
        """The newest step for which any rank of the lane has sent its digests."""
        self._agreed_step: int | None = None
        self._wait_s = WAIT_S
        self._costs = _Costs()
        self._states: deque[_Check] = deque(maxlen=FEW_DIGESTS)
        self._replayed: Replayed | None = None
        self._equal: set[str] = set()
        self._reported: set[tuple[str, str]] = set()
        """What was reported of a subject since the replicas last agreed on it."""
        self._is_armed = self._has_failed = False
        self._key = f"removed/{self._rank(replicas.me.slot)}"
        noted = json.loads(program.get(self._key)) if program.check([self._key]) else {}
        self._removals = {subject: RankRemoval(*removal) for subject, removal in noted.items()}
        self._player: _TimedPlayer | None = None
        if settings.policy.replay and engine.is_protected:
            every = self._least if self._is_fixed else interval_for(0.0, 1.0, 1.0, self._least)
            self._player = _TimedPlayer(
                every * replicas.enters_every, learns=False, tell=self._note_replay, covered=report.replays
            )
            checkpointer.replay_with(self._player)
        if settings.policy.action == "replace":
            replicas.before_giving = lambda step: self._compare(step, settings.timeout_s)

    @property
    def _least(self) -> int:
        """The policy's interval. Here all intervals count the boundaries at which the replicas are equal."""
        return -(-self._settings.policy.interval_steps // self._replicas.enters_every)

    def _rank(self, slot: int) -> int:
        """Return the program's rank of the process that this lane has in a slot."""
        return slot * len(self._replicas.me.pulses) + self._replicas.rank

    @property
    def _checkpointer(self) -> Checkpointer | None:
        return self._protection if self._engine.is_protected else None

    def at_boundary(self, step: int) -> None:
        """Compare if that is due. ``step`` steps are over."""
        replicas = self._replicas
        if self._costs.since is None:
            self._costs.since = step, time.perf_counter()
        if self._agreed_step is None:  # the state with which this process began is that of the others
            self._agreed_step = max(0, step - 1)
        if self._open is not None:
            self._finish(0.0)
        is_due = step % (replicas.compares_every * replicas.enters_every) == 0
        if is_due or (self._is_fixed and step % self._least == 0):
            self._compare(step, self._wait_s)

    # -- a comparison --------------------------------------------------------------------------------------------------

    def _compare(self, step: int, wait_s: float) -> None:
        checkpointer = self._checkpointer
        if self._open is not None or step <= self._compared_step or not self._engine.attempts:
            return
        began = time.perf_counter()
        # Without protection this replica could heal no other one, and its steps may not be those of the others.
        is_able = checkpointer is not None and len(self._replicas.slots) > 1
        checks = (self._state(step), self._replay()) if is_able else (_Check(), _Check())
        can_go_back = checkpointer is not None and 0 <= checkpointer.saved_step <= (self._agreed_step or 0)
        row = _Row(step, *self._wanted(step, began), can_go_back)
        ballots = (number for check in checks for number in self._ballot(check))
        self._open, self._compared_step = (self._exchange.start([*row, *ballots]), checks), step
        is_in_time = self._finish(wait_s)
        self._wait_s = WAIT_S if is_in_time else self._wait_s / 2  # the program may keep its ranks apart each time
        if is_able and len(self._states) > 1:  # the first one also loads code and connects
            self._costs.compared_s.append(time.perf_counter() - began)

    def _state(self, step: int) -> _Check:
        """Digest the state. The host waits for its device, which reads the state once."""
        engine, averaged = self._engine, self._averaged
        state = TrainingState(roots=tuple(engine.objects.roots), optimizers=tuple(engine.objects.optimizers))
        try:
            snapshot = collect(TrainingState(roots=tuple(averaged())) if averaged is not None else state)
            with quiet():
                digest = str(LateDigest([item.tensor for item in snapshot.shared]))
        except Exception as error:  # the training goes on without this comparison
            pass_on(error)
            if not self._has_failed:
                self._has_failed = True
                self._report.compared(f"its state cannot be digested: {describe(error):.300}", armed=False)
            return _Check()
        # Ranks that have finished other collectives are at another place of the program.
        kind = step, [units.finished for units in self._replicas.units], equals(snapshot, machine.kind())
        self._states.append(_Check(step, "", _number(kind), _number(digest)))
        return self._states[-1]

    def _note_replay(self, **fields: Any) -> None:
        self._replayed = replayed = Replayed(**fields)
        if not replayed.steady:
            self._tell("once", _Check(replayed.step, replayed.what), (), leaves=False)

    def _replay(self) -> _Check:
        """Return the newest replay. It is compared only between ranks whose states were equal at its step."""
        replayed, self._replayed = self._replayed, None
        if replayed is None or not replayed.what or not replayed.steady:
            return _Check()
        state = next((each for each in self._states if each.step == replayed.step), None)
        if state is None:
            return _Check()
        return _Check(replayed.step, replayed.what, _number((state, replayed.what)), _number(replayed.digest))

    def _ballot(self, check: _Check) -> Ballot:
        removal = self._removals.get(check.subject)
        is_excused = removal is not None and removal.excuses(self._node_id)
        return Ballot(check.kind, check.digest, check.subject in self._equal, is_excused)

    def _wanted(self, step: int, now_s: float) -> tuple[int, int]:
        """Return the intervals of comparisons and of replays that this rank can afford, 0 if it does not know yet."""
        costs, checkpointer, budget = self._costs, self._checkpointer, self._settings.budget
        if self._is_fixed:
            return self._settings.capture_steps, 0
        (then, then_s), costs.since = costs.since or (step, now_s), (step, now_s)
        if then == step:
            return 0, 0
        if self._player is not None:  # most spans have no replay
            costs.replay_s, self._player.spent_s = max(self._player.spent_s, FADES * costs.replay_s), 0.0
        round_s = (now_s - then_s) / (step - then) * self._replicas.enters_every
        least = min(self._least, checkpointer.interval if checkpointer is not None else self._least)
        every = interval_for(min(costs.compared_s, default=0.0), round_s, STATE_SHARE * budget, least)
        return every, interval_for(costs.replay_s, round_s, REPLAY_SHARE * budget, self._least)

    def _finish(self, wait_s: float) -> bool:
        """Act on the digests of the others, if they come within this time. Return whether the exchange is over."""
        assert self._open is not None
        gathering, checks = self._open
        if not as_wait(TimeLimit(wait_s).wait, gathering.over.wait):
            return False
        self._open, size, fields = None, len(_Row._fields), len(Ballot._fields)
        rows = {slot: _Row(*row[:size]) for slot, row in gathering.rows.items()}
        if rows:
            self._apply(list(rows.values()))
            for at, check in zip((size, size + fields), checks, strict=True):
                self._judge(check, {slot: Ballot(*row[at : at + fields]) for slot, row in gathering.rows.items()}, rows)
        return True

    def _apply(self, rows: list[_Row]) -> None:
        """Take the shortest intervals that a rank asks for: the costs of the others include their wait for it."""
        replicas = self._replicas
        self._compared_step = max(self._compared_step, *(row.step for row in rows))
        replicas.compares_every = min((row.every for row in rows if row.every), default=replicas.compares_every)
        replays = min((row.replays for row in rows if row.replays), default=0)
        if replays and self._player is not None:
            self._player.every = max(replays, replicas.compares_every) * replicas.enters_every

    # -- what follows --------------------------------------------------------------------------------------------------

    def _judge(self, check: _Check, ballots: dict[int, Ballot], rows: dict[int, _Row]) -> None:
        slot, subject = self._replicas.slot, check.subject
        found = tally(ballots, slot)
        if found.result == "equal":
            self._note_equal(check)
        if found.result in ("alone", "equal"):
            return
        if found.result == "program":
            if (subject, "program") in self._reported:
                return
            self._equal.discard(subject)
            self._reported.add((subject, "program"))
            self._report.compared(f"the program makes {subject} differ between replicas", armed=False)
            return
        voters = [each for group in found.groups for each in group]
        if check.what and found.result == "tie" and len(voters) < len(rows):
            return  # a new replica can decide at the next turn of this part
        gone = found.wrong if check.what else leaving(found, can_go_back=all(rows[i].can_go_back for i in voters))
        if gone and self._settings.policy.action == "replace":
            # All ranks must have the digests before one leaves, because that ends the exchange.
            self._open = self._exchange.start([0] * len(_Row._fields + 2 * Ballot._fields)), (_Check(), _Check())
            self._finish(WAIT_S)
            if slot in gone:
                self._give_up(check, found.groups, is_accused=bool(found.wrong) and found.was_equal)
        elif (subject, "differs") not in self._reported:
            self._reported.add((subject, "differs"))
            if slot in (found.wrong or voters[:1]):
                self._tell("replay" if check.what else "state", check, found.groups, leaves=False)

    def _note_equal(self, check: _Check) -> None:
        subject = check.subject
        self._equal.add(subject)
        self._reported -= {(subject, "program"), (subject, "differs")}
        if not check.what:
            self._agreed_step = check.step
            if not self._is_armed:
                self._is_armed = True
                self._report.compared("the state is compared with that of the other replicas", armed=True)
        if subject in self._removals and check.step >= self._removals[subject].step:
            del self._removals[subject]
            self._replicas.threads.start(self._store_removals, "lmres-note")

    def _give_up(self, check: _Check, groups: tuple[tuple[int, ...], ...], *, is_accused: bool) -> None:
        """Leave the training, and let no later process restore what this one has captured since it last agreed."""
        if self._engine.checkpointer is not None:
            self._engine.checkpointer.before_step(range((self._agreed_step or 0) + 1, self._engine.steps + 1))
        self._removals[check.subject] = RankRemoval(check.step, self._node_id if is_accused else "")
        self._store_removals()
        self._tell("replay" if check.what else "state", check, groups, leaves=True)
        log.error("the replicas differ in %s after step %d, so this one leaves the training", check.subject, check.step)
        self._leave()

    def _store_removals(self) -> None:
        try:
            self._program.set(self._key, json.dumps(dict(self._removals)))
        except RuntimeError as error:
            log.warning("later workers of this rank will not know whether it has differed from the others: %s", error)

    def _tell(
        self,
        name: Literal["state", "replay", "once"],
        check: _Check,
        groups: tuple[tuple[int, ...], ...],
        *,
        leaves: bool,
    ) -> None:
        ranks = tuple(tuple(map(self._rank, group)) for group in groups)
        rank = self._rank(self._replicas.slot)
        self._report.differs(
            Difference(check=name, step=check.step, what=check.what, groups=ranks, rank=rank, leaves=leaves)
        )


def _number(value: object) -> int:
    """Return a hash that fits into an int64, and is not 0."""
    return xxhash.xxh3_64_intdigest(repr(value).encode()) >> 1 | 1
