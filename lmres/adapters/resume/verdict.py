"""Decide whether a restore was exact or has reached the level ``state``, and agree on that with all ranks.

The restore collects *differences*, with which the run is not the one from before the restart, and *doubts*, with which
it may be. The verdict comes after the first new step. If the earlier process had made that step too, the log has the
fingerprint of its result: an equal one on any rank removes all doubts, and another one is a difference. That holds only
for parameters on the CPU, since kernels of devices need not repeat their last bits. Later steps that the log has are
compared too, and may lower the level afterwards.
"""

from __future__ import annotations

from collections.abc import Sequence

from lmres.adapters.resume import ranks
from lmres.adapters.resume.contents import ProgramContents
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.findings import Findings
from lmres.adapters.resume.journal import results_after
from lmres.adapters.resume.settings import ResumeSettings
from lmres.adapters.runtime.log_output import say
from lmres.adapters.runtime.reporter import Reporter
from lmres.errors import NotExact, ResumeError

MAX_SHOWN = 6
_WAYS_OUT = "Set workers.resume: auto to continue all the same, or start the loop at LMRES_RESUME_STEP"
_DROPPED = "the program has read values on the way back that the log had dropped at its bound"
_FIRST_STEP = "fingerprints before and after the first step"


class Verdict:
    """Collects the evidence of one process, and reports the level."""

    def __init__(
        self,
        engine: ResumeEngine,
        contents: ProgramContents,
        settings: ResumeSettings,
        report: Reporter,
        findings: Findings,
    ) -> None:
        self.findings = findings
        self.doubts: list[str] = []
        self.first_step_differs = False
        """The program's first step gave other parameters than in the earlier process, from the same ones."""
        self.expected: dict[int, int] = {}
        """The fingerprints that the earlier process had after the restored step, by step."""
        self._engine, self._contents, self._settings, self._report = engine, contents, settings, report
        self._result = self._step = self._before = 0

    def expect(self, log: memoryview, length: int, step: int) -> None:
        """Read what the earlier process logged after the state to restore, before new entries replace it."""
        if not self._settings.distrusts_log:
            self._result, self.expected = results_after(log, length, step)

    def begun(self) -> None:
        """Note what the first step of the program's loop makes of its parameters."""
        engine, before = self._engine, self._on_cpu()

        def stepped() -> None:
            then, now = engine.learned.get(_FIRST_STEP, ()), [engine.steps, before, self._on_cpu()]
            self.first_step_differs = engine.is_returning and then[:2] == now[:2] and then != now
            engine.learned[_FIRST_STEP] = now

        if before and not engine.is_followed:
            engine.after_next_step(stepped)

    def log_result(self) -> None:
        """Log the result of the step after a capture, as evidence for the restore of that capture."""
        journal = self._engine.journal
        if journal is not None and not self._engine.is_followed and (result := self._on_cpu()):
            journal.result(result)

    def restored(self, step: int) -> None:
        """Judge the restore of ``step`` after the next step."""
        self._step = step
        reasons = [*self.findings.differences, *self.doubts]
        self._blame_shortcut(reasons)
        if reasons and self._settings.exact_only and self.findings.had_stand_ins:  # the next attempt fetches them all
            raise self._engine.fail(ResumeError(f"leaving out batches has failed: {sentence(reasons)}"))
        if self._engine.reader is not None and self._engine.reader.has_missed:
            self.doubts.append(_DROPPED)
        if self.doubts:  # a step that changes no sampled element, as of frozen layers, proves nothing
            self._before = self._contents.fingerprint()
        if self._engine.is_followed:  # the other replicas have changed the result
            self._result, self.expected = 0, {}
        if self._settings.exact_only and self.findings.differences:
            self._lower(self.findings.differences)
        self._engine.after_next_step(self._judge)

    def elsewhere(self, step: int, captured: int) -> None:
        """Report after the next step that the program has continued from its own checkpoint of ``step``."""
        self.expected = {}
        reason = f"the program's own checkpoint (step {step}) is newer than the captured state (step {captured})"
        self._engine.after_next_step(lambda: self._report.returned("own_checkpoint", step, reason))

    def compare(self, step: int, fingerprint: int) -> None:
        """Compare the parameters at a boundary with those from before the restart."""
        if self.expected.pop(step, 0) not in (0, fingerprint):
            self._lower([_other_result(step)])

    def _judge(self) -> None:
        engine, step = self._engine, self._engine.steps
        differences, doubts, is_repeated = self.findings.differences, self.doubts, False
        if self._result or (doubts and step in self.expected):
            result = self._contents.fingerprint()
            is_repeated = result in (self._result, self.expected.get(step)) and result != self._before
            if self._result not in (0, result) and not differences:
                differences = [*doubts, _other_result(step)]
        findings = [sentence([*differences, *doubts]) if differences else "", sentence(doubts), "yes" * is_repeated]
        differs, doubted, repeated = findings if engine.is_followed else _of_any_rank(findings)
        if differs or (doubted and not repeated):
            self._blame_shortcut([differs] if differs else [])
            self._lower([differs or doubted])
        else:
            self._report.returned("exact", self._step, "")

    def _blame_shortcut(self, reasons: Sequence[str]) -> None:
        if reasons and self.findings.shortcut:
            raise self._engine.fail(ResumeError(f"{self.findings.shortcut} has failed: {sentence(reasons)}"))

    def _lower(self, reasons: Sequence[str]) -> None:
        self.expected = {}
        if self._engine.journal is not None:  # another restore must not prove itself by repeating this one
            self._engine.journal.result(0)
        if self._settings.exact_only:
            raise self._engine.fail(NotExact(f"the run would not continue exactly: {sentence(reasons)}. {_WAYS_OUT}"))
        self._report.returned("state", self._step, sentence(reasons))

    def _on_cpu(self) -> int:
        """Return the fingerprint of the parameters, 0 if they are on a device."""
        fingerprint = self._contents.read_parameters()
        return fingerprint if isinstance(fingerprint, int) else 0


def sentence(parts: Sequence[object]) -> str:
    shown = list(dict.fromkeys(map(str, parts)))
    return "; ".join(shown[:MAX_SHOWN]) + (f"; and {len(shown) - MAX_SHOWN} more" if len(shown) > MAX_SHOWN else "")


def _other_result(step: int) -> str:
    return f"step {step} gave other parameters than before the restart"


def _of_any_rank(findings: list[str]) -> list[str]:
    try:
        return ranks.first_texts(findings)
    except RuntimeError as error:  # a rank has died, which the agents handle
        say(f"lmres: the ranks could not agree on the level of the restore: {error}")
        return findings
