"""Decide whether a restore was exact or has reached the level ``state``, and agree on that with all ranks.

The restore collects *differences*, with which the run is not the one from before the restart, and *doubts*, with which
it may be. The verdict comes after the first new step, which the earlier process may have made too (``evidence``). Equal
parameters on any rank remove all doubts. Another batch is a difference, and so are other parameters on the CPU: kernels
of devices need not repeat their last bits. The next steps are compared too, and may lower the level afterwards.
"""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Sequence

from lmres.adapters.resume import ranks
from lmres.adapters.resume.evidence import STEPS, Evidence, Number, Subject, awaited
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import NotExact, ResumeError
from lmres.system.log_output import say

MAX_SHOWN = 6
MAX_BATCHES = 16
_WAYS_OUT = "Set workers.resume: auto to continue all the same, or env and start the loop at LMRES_RESUME_STEP"


class Verdict:
    """Collects the findings of one process, and reports the level. ``fail`` ends the process with an error."""

    def __init__(
        self, evidence: Evidence, settings: ResumeSettings, report: Reporter, fail: Callable[[ResumeError], None]
    ) -> None:
        self.differences: list[str] = []
        self.doubts: list[str] = []
        self.is_alone = False
        """The other ranks have not restarted, as in quorum mode."""
        self.is_strict = settings.exact_only
        """The run ends rather than continue at a lower level."""
        self.after_step: Callable[[], None] | None = None
        """Called once, after the first new step."""
        self._evidence, self._settings, self._report, self._fail = evidence, settings, report, fail
        self._expected: dict[Subject, dict[int, int]] = {}
        self._equal: set[Subject] = set()
        self._step = self._before = 0
        self._pending: Callable[[], None] | None = None
        self._batches: deque[Number] = deque(maxlen=MAX_BATCHES)
        self._level = ""

    def expect(self, process: int) -> None:
        """Read what this earlier process has left, before new entries replace it."""
        if not self._settings.distrusts_log:
            self._expected = {subject: self._evidence.of(process, subject) for subject in ("batches", "weights")}

    def restored(self, step: int, fingerprint: Number) -> None:
        """Judge the restore of ``step`` after the next step."""
        self._step, self._pending = step, self._judge
        self._before = awaited(fingerprint)
        self._evidence.until = step + STEPS
        if self.is_strict and self.differences:
            self._lower(self.differences)

    def elsewhere(self, step: int, captured: int) -> None:
        """Report after the next step that the program has continued from its own checkpoint of ``step``."""
        self._expected = {}
        reason = f"the program's own checkpoint (step {step}) is newer than the captured state (step {captured})"
        self._pending = lambda: self._report.returned("own_checkpoint", step, reason, "none")

    def note_batch(self, step: int, number: Number) -> None:
        """Keep the hash of a batch. With several optimizers a step has several, and the last one is kept."""
        self._batches.append(number)
        self._evidence.add("batches", step, number)

    def note_step(self, step: int, weights: Number) -> None:
        """Keep the fingerprint after a step. Compare it and the batch with those of the earlier process."""
        if then := self._expected.get("batches", {}).get(step):  # the earlier process may have died before its last one
            found = list(map(awaited, self._batches))
            self._compare("batches", step, True, then if then in found else next(iter(found), 0))
        self._batches.clear()
        self._evidence.add(
            "weights", step, weights, functools.partial(self._compare, "weights", step, isinstance(weights, int))
        )

    def _compare(self, subject: Subject, step: int, is_repeatable: bool, number: int) -> None:
        then = self._expected.get(subject, {}).pop(step, 0)
        if then and then == number and (subject == "batches" or number != self._before):  # frozen layers prove nothing
            self._equal.add(subject)
        elif then and number and then != number and is_repeatable:
            what = "had another batch" if subject == "batches" else "gave other parameters"
            self.differs(f"step {step} {what} than before the restart")

    def differs(self, reason: str) -> None:
        self.differences.append(reason)
        if self._level == "exact":
            self._lower([reason])

    def stepped(self) -> None:
        pending, self._pending = self._pending, None
        if pending is not None:
            self._evidence.poll(waits=True)
            pending()
        after_step, self.after_step = self.after_step, None
        if after_step is not None:
            after_step()

    def _judge(self) -> None:
        found = [sentence([*self.differences, *self.doubts]) if self.differences else "", sentence(self.doubts)]
        found += ["yes" * (subject in self._equal) for subject in ("weights", "batches")]
        differs, doubted, weights, batches = found if self.is_alone else _of_any_rank(found)
        verified = "weights" if weights else "batches" if batches else "none"
        if differs or (doubted and not weights):
            self._lower([differs or doubted], verified)
        else:
            self._level = "exact"
            self._report.returned("exact", self._step, "", verified)

    def _lower(self, reasons: Sequence[str], verified: str = "none") -> None:
        self._expected, self._level = {}, "state"
        if self.is_strict:
            self._fail(NotExact(f"the run would not continue exactly: {sentence(reasons)}. {_WAYS_OUT}"))
        self._report.returned("state", self._step, sentence(reasons), verified)


def sentence(parts: Sequence[object]) -> str:
    shown = list(dict.fromkeys(map(str, parts)))
    return "; ".join(shown[:MAX_SHOWN]) + (f"; and {len(shown) - MAX_SHOWN} more" if len(shown) > MAX_SHOWN else "")


def _of_any_rank(findings: list[str]) -> list[str]:
    try:
        return ranks.first_texts(findings)
    except RuntimeError as error:  # a rank has died, which the agents handle
        say(f"lmres: the ranks could not agree on the level of the restore: {error}")
        return findings
