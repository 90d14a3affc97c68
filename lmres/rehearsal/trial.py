"""The course of a rehearsal: a reference run, a run with all faults, and as many further runs as the noise requires.

1. If the run with faults equals the reference, the program is repeatable, and the result is known.
2. Otherwise a second reference shows what is noise. It sleeps at the places of the faults, so that whatever depends on
   the clock differs too.
3. Two noisy runs can be close by chance. A difference in a noisy program therefore counts only if it persists against
   ``MAX_REFERENCES`` references, and in a second run with faults.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmres.link.rehearsal import Script
from lmres.rehearsal.faults import FaultPlan, plan_faults
from lmres.rehearsal.files import FAILURES, FileFinding, compare_files
from lmres.rehearsal.runs import RehearsalError, Request, Run, Runner, explain_failure
from lmres.rehearsal.steps import StepDifference, first_difference, noisy_quantities
from lmres.system.formatting import pluralize

MAX_REFERENCES = 4


@dataclass(frozen=True, slots=True)
class Comparison:
    """How a run with faults differs from the references, and which quantities of a step are noisy."""

    step: StepDifference | None
    files: list[FileFinding]
    noisy: list[str]

    @property
    def failed_files(self) -> list[FileFinding]:
        return [finding for finding in self.files if finding.kind in FAILURES]

    @property
    def differs(self) -> bool:
        return self.step is not None or bool(self.failed_files)

    @property
    def is_doubtful(self) -> bool:
        """Whether noise could explain the differences."""
        noisy_files = {finding.name for finding in self.files if finding.kind == "noisy"}
        is_in_noisy_file = all(finding.name in noisy_files for finding in self.failed_files)
        return self.differs and bool(self.noisy or (self.step is None and is_in_noisy_file))

    def confirmed_by(self, other: "Comparison") -> "Comparison":
        """Return only the differences that another run with the same faults has too."""
        names = {finding.name for finding in other.failed_files}
        files = [
            each if each.kind not in FAILURES or each.name in names else replace(each, kind="noisy")
            for each in self.files
        ]
        return Comparison(self.step if other.step is not None else None, files, self.noisy)


@dataclass(frozen=True, slots=True)
class Trial:
    """All that a rehearsal has observed."""

    references: list[Run]
    plan: FaultPlan
    faulty: Run
    comparison: Comparison


def compare(references: Sequence[Run], faulty: Run) -> Comparison:
    traces = [reference.trace for reference in references]
    step = first_difference(traces, faulty.trace, has_finished=not faulty.problem)
    if faulty.problem:
        return Comparison(step, [], noisy_quantities(traces))

    starts = sorted(process.began.time_s for processes in faulty.trace.processes.values() for process in processes)
    restarts = [
        (struck.time_s, next((start_s for start_s in starts if start_s > struck.time_s), struck.time_s))
        for struck in faulty.trace.struck.values()
    ]
    from_restarts = [
        name
        for name, output in faulty.outputs.items()
        if any(fault_s < output.modified_s < start_s for fault_s, start_s in restarts)
    ]
    *expected, found = ({name: each.content for name, each in run.outputs.items()} for run in (*references, faulty))
    return Comparison(step, compare_files(expected, found, from_restarts), noisy_quantities(traces))


def rehearse(request: Request, runner: Runner) -> Trial:
    """Carry out the runs. Raises RehearsalError if the program fails without a fault, or is too short for one."""
    references: list[Run] = []

    def add_reference(script: Script) -> None:
        run = runner.run(f"reference run {len(references) + 1}" if references else "reference run", script)
        if run.problem or not run.trace.run_id:
            raise explain_failure(run)
        references.append(run)

    add_reference(Script(steps=request.steps))
    trace = references[0].trace
    plan = plan_faults(trace)
    if not plan.faults:
        steps = pluralize(trace.last_step - trace.start_step, "step")
        raise RehearsalError(f"the reference run made {steps}, too few for a fault; let it make 30 or more")

    script = Script(steps=request.steps, start_step=trace.start_step, run_id=trace.run_id)
    with_faults = replace(script, faults=plan.faults, snapshot_steps=plan.snapshot_steps)
    with_sleeps = replace(script, faults=tuple(replace(fault, action="sleep") for fault in plan.faults))
    faulty = runner.run("run with faults", with_faults)
    comparison = compare(references, faulty)
    if comparison.differs:
        add_reference(with_sleeps)
        comparison = compare(references, faulty)
    while comparison.is_doubtful and len(references) < MAX_REFERENCES:
        add_reference(with_sleeps)
        comparison = compare(references, faulty)
    if comparison.is_doubtful and not faulty.problem:
        again = runner.run("run with faults 2", with_faults)
        if not again.problem:
            comparison = comparison.confirmed_by(compare(references, again))
    return Trial(references, plan, faulty, comparison)
