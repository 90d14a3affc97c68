"""Give steps to a *passive* rank, which calls a model but has no backward pass and no optimizer step.

Examples are a frozen pipeline stage and a teacher on ranks of its own. A snapshot needs all ranks at a consistent cut,
where each has received all that the others have sent. The numbers of exchanged messages reveal that cut:

1. A rank publishes its message counts at the loop heads at which it may take a snapshot. It stops after the first few,
   unless a passive rank has announced itself.
2. A rank that has not trained yet notes its counts at each module call. Once it has passed the published cut of a peer,
   it knows which call the loop repeats, and how many of these calls make a step. From then on it is passive.
3. It counts a step at the last of these calls, and so reaches the step boundary at its next loop head.
4. A snapshot of a passive rank is kept only if the counts equal those that the peer publishes for that step. If they
   differ, as after a short accumulation at the end of an epoch, the rank corrects its count from the same evidence.
"""

import sys
import time
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch

from lmres.adapters.detectors.watch.groups import MessageCounts
from lmres.adapters.runtime import agent_link, step_hooks
from lmres.adapters.schema.notes import PassiveRhythm
from lmres.adapters.schema.position import StatementId
from lmres.adapters.snapshots.destination import Assumption
from lmres.adapters.steps.listeners import ForwardArguments
from lmres.adapters.verification import ranks
from lmres.autoresume.program.call_path import calling_statements
from lmres.autoresume.program.engine import ProgramEngine

FIRST_CUTS = 8
MAX_PUBLISHED_CUTS = 16
MAX_CALLS = 4096
MAX_PEERS = 16
"""The number of ranks whose cuts a rank looks for before it is passive."""
CUT_TIMEOUT_S = 60.0
POLL_S = 0.005
_Site = tuple[StatementId, ...]


class _Cut(NamedTuple):
    """A rank's message counts at the head of its training loop after a step."""

    step: int
    counts: MessageCounts
    loop: StatementId


class _Call(NamedTuple):
    """A module call: its statements, the number of earlier calls from there, and the message counts before it."""

    site: _Site
    number: int
    counts: MessageCounts


@dataclass(slots=True, kw_only=True)
class _Rhythm:
    """How a passive rank's calls make steps: ``step`` was complete after ``calls`` calls from ``site``."""

    peer: int
    calls_per_step: int
    step: int = 0
    calls: int = 0
    site: _Site | None = None


class StepAlignment:
    """Publishes this rank's cuts and, if the rank turns out to be passive, reports its steps to the engine."""

    def __init__(self, engine: ProgramEngine) -> None:
        self._engine = engine
        self._published: deque[_Cut] = deque(maxlen=MAX_PUBLISHED_CUTS)
        self._is_publishing = True
        self._calls: deque[_Call] = deque(maxlen=MAX_CALLS)
        self._call_counts: Counter[_Site] = Counter()
        self._rhythm: _Rhythm | None = None
        self._phase = engine.phase
        step_hooks.count_users.append(lambda: not engine.is_followed and ranks.has_passive_rank())

    def publish(self, step: int) -> None:
        """Publish the cut at this loop head, if a passive rank may need it."""
        loops = self._engine.loops.training_loops
        counts = _message_counts() if self._is_publishing else None
        if counts is None or not loops:
            return
        if not self._published or self._published[-1].step != step:
            self._published.append(_Cut(step, counts, loops[-1].site.loop))
            ranks.publish_cuts(list(self._published))
        if len(self._published) == FIRST_CUTS:
            self._is_publishing = ranks.has_passive_rank()

    def on_call(self, module: torch.nn.Module, arguments: ForwardArguments) -> None:
        """Handle a module call that is not a training forward, on a rank that has not trained."""
        engine = self._engine
        if engine.resumer is not None and engine.notes.passive_rhythm is None:
            return
        call = engine.protection.run_or_give_up("failed to follow the steps of the other ranks", self._note_call)
        rhythm = self._rhythm
        if call is None or rhythm is None or call.site != rhythm.site:
            return

        steps, rest = divmod(call.number + 1 - rhythm.calls, rhythm.calls_per_step)
        if engine.phase == "setup" and engine.resumer is None:
            engine.start_training(rhythm.step + (call.number - rhythm.calls) // rhythm.calls_per_step)
        engine.on_forward(module, arguments)
        if rest or (engine.resumer is None and rhythm.step + steps <= engine.steps):
            return
        if engine.resumer is None:
            engine.step_state.count = rhythm.step + steps - 1
        engine.before_step()
        engine.attempted(None)

    def _note_call(self) -> _Call | None:
        """Add the current call to the history, and find the rhythm if it is not known yet."""
        engine = self._engine
        frame = sys._getframe()
        counts = _message_counts()
        if counts is None or not engine.loops.inspect_stack(frame).loops:
            return None

        site = tuple(statement.id for _, statement in calling_statements(frame))
        call = _Call(site, self._call_counts[site], counts)
        has_communicated = bool(self._calls) and counts != self._calls[-1].counts
        self._call_counts[site] += 1
        self._calls.append(call)

        if engine.resume_step and engine.notes.passive_rhythm is not None:
            self._continue_rhythm(call)
        elif self._rhythm is None and has_communicated:
            self._find_rhythm()
        return call

    def _find_rhythm(self) -> None:
        for peer in self._calls[-1].counts.peers(MAX_PEERS):
            for cut in _read_cuts(peer)[:1]:
                call = self._first_call_after(cut)
                if call is not None:
                    ranks.announce_passive_rank()
                    self._set_rhythm(_Rhythm(peer=peer, calls_per_step=call.number), cut.loop)
                    self._align(cut, call)
                    return

    def _continue_rhythm(self, call: _Call) -> None:
        """Start counting calls at the first one of a warm-up iteration, and again after the restore."""
        engine = self._engine
        assert engine.notes.passive_rhythm is not None
        calls_per_step, peer, loop, site = engine.notes.passive_rhythm
        if self._rhythm is None:
            ranks.announce_passive_rank()
            self._set_rhythm(_Rhythm(peer=peer, calls_per_step=calls_per_step), loop)
        rhythm = self._rhythm
        assert rhythm is not None
        if call.site[-1] == site and (rhythm.site is None or engine.phase != self._phase):
            self._phase = engine.phase
            rhythm.site = call.site
            rhythm.step = engine.steps
            rhythm.calls = call.number

    def _set_rhythm(self, rhythm: _Rhythm, loop: StatementId) -> None:
        self._rhythm = rhythm
        self._engine.become_passive(loop)

    def _first_call_after(self, cut: _Cut) -> _Call | None:
        """Return the first call after a peer's cut that repeats an earlier call, or None if there is none yet."""
        site = self._rhythm.site if self._rhythm is not None else None
        has_begun = False
        for call in self._calls:
            if call.counts.compare(cut.counts) < 0:
                has_begun = True
            elif has_begun and call.number and site in (None, call.site):
                return call
        return None

    def _align(self, cut: _Cut, call: _Call) -> None:
        """Count the steps from a peer's cut, which this rank passed just before ``call``."""
        rhythm = self._rhythm
        assert rhythm is not None
        if rhythm.site is not None and cut.step > rhythm.step:
            calls_per_step, rest = divmod(call.number - rhythm.calls, cut.step - rhythm.step)
            if calls_per_step and not rest:
                rhythm.calls_per_step = calls_per_step
        rhythm.site = call.site
        rhythm.step = cut.step
        rhythm.calls = call.number
        loop = self._engine.loops.step_loop
        assert loop is not None
        self._engine.notes.passive_rhythm = PassiveRhythm(rhythm.calls_per_step, rhythm.peer, loop, call.site[-1])

    def assumptions_at(self, step: int) -> list[Assumption]:
        """Return the assumption that this loop head is the peer's cut of ``step``, unless this rank trains."""
        counts = _message_counts()
        if self._rhythm is None or counts is None:
            return []
        return [_CutAssumption(self, self._rhythm.peer, step, counts)]

    def realign(self, cuts: Sequence[_Cut]) -> None:
        """Correct the count of steps from the newest of the peer's cuts that this rank has passed."""
        for cut in reversed(cuts):
            if (call := self._first_call_after(cut)) is not None:
                self._align(cut, call)
                return


@dataclass(frozen=True, slots=True)
class _CutAssumption:
    """The assumption that a passive rank's snapshot is consistent with its peer's snapshot of the same step."""

    alignment: StepAlignment
    peer: int
    step: int
    counts: MessageCounts

    @property
    def is_ready(self) -> bool:
        return any(cut.step >= self.step for cut in _read_cuts(self.peer))

    def verify(self) -> bool:
        """Wait up to ``CUT_TIMEOUT_S`` for the peer's cut, and return whether it matches. If not, realign the steps."""
        deadline_s = time.monotonic() + CUT_TIMEOUT_S
        while not self.is_ready and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
        cuts = _read_cuts(self.peer)
        if any(cut.step == self.step and not self.counts.compare(cut.counts) for cut in cuts):
            return True
        self.alignment.realign(cuts)
        return False


def _message_counts() -> MessageCounts | None:
    """Return this rank's counts, or None if it is alone or its collectives are not recorded."""
    session = agent_link.current()
    if session is None or session.watch is None or not ranks.has_peers():
        return None
    counts: MessageCounts = session.watch.message_counts(torch.distributed.get_rank())
    return counts


def _read_cuts(peer: int) -> list[_Cut]:
    return [_Cut(step, MessageCounts(*counts), StatementId(*loop)) for step, counts, loop in ranks.read_cuts(peer)]
