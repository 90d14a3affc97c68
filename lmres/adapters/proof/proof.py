"""Decide whether a resume continues the same training, and agree on that with all ranks.

The restore collects findings. Then the steps that the earlier process has made too are compared (``step_hashes``).

========== ================================================= =========================================================
finding    for example                                       what follows
========== ================================================= =========================================================
fault      a hook is missing                                 the attempt fails before its first step
difference a new setting; a variable that was not written    the level ``state``
doubt      the set-up has made another value                 ``state``, unless a repeated step gives the same result
unseen     the loop has made an object that is not walked    ``state``, unless two do: a state may hold a batch
excuse     the source was edited; another kind of processor  nothing, but repeated steps may differ
========== ================================================= =========================================================

A repeated step that differs without such a reason fails the attempt, and the next one takes another way. The level is
``state`` only if the program does not repeat itself, or if its data come in another order whatever is tried. An
ordinary checkpoint would change both.

On the CPU a step must give the same bits. Kernels of devices need not, so there its loss must be near the earlier one,
and each tensor that changed in two steps must still change.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from lmres.adapters.capture.fingerprint import Late
from lmres.adapters.capture.restore import IN_PART
from lmres.adapters.proof import ranks
from lmres.adapters.proof.lessons import READS_AGAIN
from lmres.adapters.proof.step_hashes import (
    STEPS,
    SUBJECTS,
    Losses,
    Moved,
    Number,
    StepHashes,
    Subject,
    as_loss,
    awaited,
    standing,
)
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.spi.engine import Memory
from lmres.errors import NotExact, ResumeError, Unproved
from lmres.link.settings import ResumeSettings
from lmres.system.log_output import say

MAX_SHOWN = 6
MAX_BATCHES = 16
PROOF_STEPS = 2
TOLERANCE = 0.01
"""Of the largest loss among the repeated steps."""
PROOF = "how the resume was proved"
UNREPEATABLE = "the program does not repeat itself"
"""Keys of ``learned``."""
NO_ROUND = "the first round has not run again, so what it does once may be missing"
_NO_EXCUSES = (NO_ROUND, IN_PART)
"""An ordinary checkpoint would have neither, so they explain no other step."""
_WAYS_OUT = "Set workers.resume: auto to continue all the same, or env and start the loop at LMRES_RESUME_STEP"


class _Findings(NamedTuple):
    """Of one repeated step. Each is a text, so that the ranks can agree on the first one that any of them gives.

    ``other``: how the step differs. ``explained``: why it may. ``equal``, ``weights``, ``batches``: the step has given
    the same result, by its bits, and from the same batch. ``more``: a later step can be compared."""

    differs: str = ""
    doubt: str = ""
    unseen: str = ""
    other: str = ""
    explained: str = ""
    equal: str = ""
    weights: str = ""
    batches: str = ""
    more: str = ""


class ResumeProof:
    """Collects the findings of one process, and reports the level. ``fail`` ends the process with an error."""

    def __init__(
        self,
        engine: Memory,
        hashes: StepHashes,
        settings: ResumeSettings,
        report: Reporter,
        fail: Callable[[ResumeError], None],
    ) -> None:
        self.faults: list[str] = []
        self.differences: list[str] = []
        self.doubts: list[str] = []
        self.unseen: list[str] = []
        self.excuses: list[str] = []
        self.way = "writing back"
        """How this process has come to its step."""
        self.can_read_again = False
        """Another way would take the data from their beginning."""
        self.is_alone = False
        """The other ranks have not restarted, as in quorum mode."""
        self.is_strict = settings.exact_only
        """The run ends rather than continue at a lower level."""
        self.after_step: Callable[[], None] | None = None
        """Called once, after the first new step."""
        self._engine, self._hashes, self._settings = engine, hashes, settings
        self._report, self._fail = report, fail
        self._expected: dict[Subject, dict[int, int]] = {}
        self._step = self._before = self._equal_steps = 0
        self._standing: list[int] = []
        """For each repeated step, the tensors that changed in it before the restart and have not now."""
        self._findings = _Findings()
        self._pending: Callable[[], None] | None = None
        self._batches: deque[Number] = deque(maxlen=MAX_BATCHES)
        self._losses = Losses()
        self._sample: tuple[int, int | Late] = (0, 0)
        self._level = ""

    @property
    def is_proving(self) -> bool:
        """Whether steps are still to be compared. A state from now would be the start of the next attempt."""
        return self._pending == self._judge

    def expect(self, process: int) -> None:
        """Read what this earlier process has left. It stays for the next attempt, until the steps are judged."""
        if process and not self._settings.distrusts_log:
            self._hashes.process = process
            self._expected = {subject: self._hashes.of(process, subject) for subject in SUBJECTS}

    def restored(self, step: int, sample: int | Late) -> None:
        """Judge the restore of ``step`` after the next step."""
        self._step, self._pending, self._sample = step, self._judge, (step, sample)
        self._before = awaited(sample)
        self._hashes.until = step + STEPS
        if self.is_strict and self.differences and not self.faults:
            self._lower(self.differences)

    def elsewhere(self, step: int, captured: int) -> None:
        """Report after the next step that the program has continued from its own checkpoint of ``step``."""
        self._forget_expected()
        reason = f"the program's own checkpoint (step {step}) is newer than the captured state (step {captured})"
        if step == captured:
            reason = f"the program has left its loop early at step {step}, and decides with its own checkpoint"
        self._pending = lambda: self._report.returned("own_checkpoint", step, reason, "none")

    # -- the steps after a capture or a restore ------------------------------------------------------------------------

    def before_step(self) -> None:
        """Call it at each training forward: a process with a fault makes no step."""
        if self.faults:
            self._fail(Unproved(f"the resume would not continue the same training: {sentence(self.faults)}"))

    def note_batch(self, step: int, number: Number) -> None:
        """Keep the hash of a batch. With several optimizers a step has several, and the last one is kept."""
        self._batches.append(number)
        self._losses = Losses()
        self._keep("batches", step, number)

    def note_loss(self, tensors: Sequence[Any]) -> None:
        self._losses.add(tensors)

    def note_step(self, step: int, sample: int | Late) -> None:
        """Keep the hashes of a step, and compare them with those of the earlier process."""
        (last_step, last), self._sample = self._sample, (step, sample)
        found: dict[Subject, Number] = {"weights": sample}
        if isinstance(sample, Late):
            found["losses"], self._losses = self._losses, Losses()
            found |= {"moved": Moved(last, sample)} if isinstance(last, Late) and last_step == step - 1 else {}
        if self.is_proving:
            self._findings = self._compared(step, found)
        self._batches.clear()
        for subject, number in found.items():
            self._keep(subject, step, number)

    def _keep(self, subject: Subject, step: int, number: Number) -> None:
        """A step that is still to be judged must not serve as proof for another attempt."""
        if not self.is_proving:
            self._hashes.add(subject, step, number)

    def _compared(self, step: int, found: dict[Subject, Number]) -> _Findings:
        then = {subject: self._expected.get(subject, {}).get(step, 0) for subject in SUBJECTS}
        now = {subject: awaited(found.get(subject, 0)) if then[subject] else 0 for subject in SUBJECTS}
        batches = list(filter(None, map(awaited, self._batches))) if then["batches"] else []
        is_due = step < self._step + STEPS and any(step + 1 in each for each in self._expected.values())
        seen = _Findings(batches="yes" * (then["batches"] in batches), more="yes" * is_due)
        if batches and not seen.batches:  # the earlier process may have died before its last one
            self._hashes.lessons.keep(other_data=True)
            self._engine.learned.pop(READS_AGAIN, None)  # if it was tried, it has not helped
            other = f"step {step} had another batch than before the restart"
            return _Findings(other=other, explained="yes" * (not self.can_read_again))
        if not now["weights"] or now["weights"] == then["weights"]:
            is_equal = "yes" * (now["weights"] not in (0, self._before))  # frozen layers prove nothing
            return seen._replace(equal=is_equal, weights=is_equal)
        if not isinstance(found["weights"], Late):
            return self._deviates(seen, step, "gave other parameters than before the restart", now["weights"])
        self._standing += [standing(then["moved"], now["moved"])] * bool(now["moved"])
        if len(self._standing) >= PROOF_STEPS and self._standing[-1] & self._standing[-2]:
            return self._deviates(seen, step, "has left tensors as they were that changed before the restart", 0)
        if now["losses"] and not self._is_near(loss := as_loss(now["losses"]), before := as_loss(then["losses"])):
            return self._deviates(seen, step, f"had the loss {loss:.6g}, and {before:.6g} before the restart", loss)
        return seen._replace(equal="yes" * bool(now["losses"]))

    def _is_near(self, a: float, b: float, tolerance: float = TOLERANCE) -> bool:
        steps = range(self._step + 1, self._step + STEPS + 1)
        losses = [as_loss(number) for step, number in self._expected.get("losses", {}).items() if step in steps]
        scale = max(filter(math.isfinite, map(abs, losses)), default=0.0)
        return not math.isfinite(b) or abs(a - b) <= tolerance * scale

    def _deviates(self, seen: _Findings, step: int, what: str, result: float) -> _Findings:
        """If the last attempt has deviated in another way, no attempt would repeat it."""
        last_step, last = self._hashes.lessons.before.get("result", (0, 0))
        self._hashes.lessons.keep(result=(step, result))
        is_same = result == last or (type(result) is float and self._is_near(result, last, TOLERANCE / 10))
        is_random = bool(last_step) and not (last_step == step and is_same)
        return seen._replace(other=f"step {step} {what}", explained=UNREPEATABLE * is_random)

    # -- the level -----------------------------------------------------------------------------------------------------

    def differs(self, reason: str) -> None:
        self.differences.append(reason)
        if self._level == "exact":
            self._lower([reason])

    def stepped(self) -> None:
        pending, self._pending = self._pending, None
        if pending is not None:
            self._hashes.poll(waits=True)
            pending()
        after_step, self.after_step = self.after_step, None
        if after_step is not None:
            after_step()

    def _judge(self) -> None:
        """Agree on the findings of a repeated step, or of the first new one."""
        learned, is_first = self._engine.learned, not self._level
        way, harmless = learned.get(PROOF, ("", ()))
        unseen = [each for each in self.unseen if each not in harmless]
        is_explained = (
            self.excuses
            or (any(not each.startswith(_NO_EXCUSES) for each in unseen) and not self.can_read_again)
            or self.is_alone
            or UNREPEATABLE in learned
        )
        mine = self._findings._replace(
            differs=sentence([*self.differences, *self.doubts, *unseen]) if self.differences else "",
            doubt=sentence(self.doubts) * is_first,
            unseen=sentence(unseen),
            explained=self._findings.explained or "yes" * bool(is_explained),
        )
        found, self._findings = mine if self.is_alone else _of_any_rank(mine, self._engine.steps), _Findings()
        if found.other and not (found.differs or found.doubt or found.explained):
            self._fail(Unproved(f"the resume has not continued the same training: {found.other}"))
        learned |= {UNREPEATABLE: True} if found.explained == UNREPEATABLE else {}
        self._equal_steps += bool(found.equal)
        is_proved = self._equal_steps >= PROOF_STEPS
        reasons = [found.differs, found.other, found.doubt * (not (found.differs or found.equal))]
        reasons.append(found.unseen * (not (found.differs or is_proved or (found.more and not found.other))))
        verified = "weights" if found.weights else "batches" if found.batches else "none"
        if any(reasons) or self._level == "state":
            self._lower(list(filter(None, reasons)), verified)
            return
        if is_first:
            self._level = "exact"
            self._report.returned("exact", self._step, "", verified)
        if is_proved and (way != self.way or unseen):
            learned[PROOF] = self.way, [*harmless, *unseen][-MAX_BATCHES:]
        if found.more:
            self._pending = self._judge
        else:
            self._report.proved(self.way * (learned.get(PROOF, ("",))[0] == self.way), self._step)
            self._forget_expected()

    def _lower(self, reasons: Sequence[str], verified: str = "none") -> None:
        self._forget_expected()
        self._engine.learned.pop(PROOF, None)
        if self.is_strict:
            self._fail(NotExact(f"the run would not continue exactly: {sentence(reasons)}. {_WAYS_OUT}"))
        if reasons:
            self._level = "state"
            self._report.returned("state", self._step, sentence(reasons), verified)

    def _forget_expected(self) -> None:
        """From here on the hashes are this process's own: on a device the two drift apart."""
        self._expected = {}
        self._hashes.begin_anew()


def sentence(parts: Sequence[object]) -> str:
    shown = list(dict.fromkeys(map(str, parts)))
    return "; ".join(shown[:MAX_SHOWN]) + (f"; and {len(shown) - MAX_SHOWN} more" if len(shown) > MAX_SHOWN else "")


def _of_any_rank(findings: _Findings, step: int) -> _Findings:
    try:
        return _Findings(*ranks.first_texts(findings, f"level {step}"))
    except RuntimeError as error:  # a rank has died, which the agents handle
        say(f"lmres: the ranks could not agree on the level of the restore: {error}")
        return findings._replace(more="", explained="yes")
