"""Turn the observations of a rehearsal into a verdict, the outcome of each fault, and the line that fixes a loss."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from lmres.link.rehearsal import Fault
from lmres.rehearsal.faults import PLACES
from lmres.rehearsal.steps import LostVariable, lost_variables
from lmres.rehearsal.trial import Trial

MAX_VARIABLES = 3
Outcome = Literal["same", "within_noise", "different", "stopped", "not_checked"]
_DESCRIPTIONS = {
    "in_epoch": "killed at step {}",
    "epoch_end": "killed at the epoch's end at {}",
    "evaluation": "killed in the evaluation after {}",
    "own_checkpoint": "killed after its checkpoint at {}",
    "preemption": "preempted at step {}, second job",
}
_DIFFERENT_TENSORS = {
    "batch": "the batch that the model gets differs",
    "weights": "the weights differ",
    "optimizer state": "the optimizer state differs",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultResult:
    """A fault that has happened. ``outcome`` is about the steps from its resume to the next fault."""

    kind: str
    step: int
    rank: int
    description: str
    resumed_from: int | None
    outcome: Outcome


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """The result of a rehearsal, which is also the output of ``--json``. The manual describes the fields."""

    verdict: Outcome
    steps: int
    epoch_ends: int
    evaluations: int
    own_checkpoints: int
    faults: list[FaultResult]
    first_different_step: int | None
    difference: str
    variables: list[str]
    different_files: dict[str, str]
    stopped: str
    fix: str
    noise: list[str]
    noisy_files: list[str]
    files_from_restarts: list[str]
    undecided: dict[str, str]
    not_reached: list[str]
    runs: int
    logs: str

    @property
    def has_passed(self) -> bool:
        return self.verdict in ("same", "within_noise")


def build_report(trial: Trial, logs: str) -> Report:
    reference = trial.references[0].trace
    comparison = trial.comparison
    faults = _fault_results(trial)
    variables = _lost_variables(trial)[:MAX_VARIABLES]
    noisy_files = list(dict.fromkeys(finding.name for finding in comparison.files if finding.kind == "noisy"))

    verdict: Outcome = "same"
    if comparison.differs:
        verdict = "different"
    elif trial.faulty.problem:
        verdict = "stopped"
    elif not faults:
        verdict = "not_checked"
    elif comparison.noisy or noisy_files:
        verdict = "within_noise"

    missed = [fault for index, fault in enumerate(trial.plan.faults) if index not in trial.faulty.trace.struck]
    return Report(
        verdict=verdict,
        steps=reference.last_step - reference.start_step,
        epoch_ends=len(reference.epoch_ends()),
        evaluations=len(reference.evaluations()),
        own_checkpoints=len(reference.own_checkpoints()),
        faults=faults,
        first_different_step=comparison.step.step if comparison.step else None,
        difference=_describe_difference(trial),
        variables=[f"`{each.name}` is {each.value}, and was {each.expected} without faults" for each in variables],
        different_files={finding.name: finding.detail for finding in comparison.failed_files},
        stopped=trial.faulty.problem.partition("; ")[0],  # the rest is advice for a real job, and stays in the log
        fix=_fix(variables, is_declared=reference.is_declared) if comparison.differs else "",
        noise=comparison.noisy,
        noisy_files=noisy_files,
        files_from_restarts=[finding.name for finding in comparison.files if finding.kind == "from_restart"],
        undecided={finding.name: finding.detail for finding in comparison.files if finding.kind == "opaque"},
        not_reached=[
            *trial.plan.not_reached,
            *(f"{PLACES[each.kind]} (the run did not get to step {each.step})" for each in missed),
        ],
        runs=len(trial.references) + 1,
        logs=logs,
    )


def _fault_results(trial: Trial) -> list[FaultResult]:
    trace = trial.faulty.trace
    difference = trial.comparison.step
    happened = sorted(trace.struck.values(), key=lambda struck: struck.time_s)
    culprit = len(happened) - 1 if trial.faulty.problem else len(happened)
    if difference is not None:  # it follows the last fault before the start of the process that made the step
        began_s = trace.process_of(difference.rank, difference.step).began.time_s
        culprit = sum(struck.time_s < began_s for struck in happened) - 1

    results = []
    for position, struck in enumerate(happened):
        fault: Fault = trial.plan.faults[struck.index]
        outcome: Outcome = "not_checked"
        if position < culprit:
            outcome = "within_noise" if trial.comparison.noisy else "same"
        elif position == culprit:
            outcome = "stopped" if difference is None else "different"
        later = (each.began.step for each in trace.processes[fault.rank] if each.began.time_s > struck.time_s)
        results.append(
            FaultResult(
                kind=fault.kind,
                step=fault.step,
                rank=fault.rank,
                description=_DESCRIPTIONS[fault.kind].format(fault.step),
                resumed_from=next(later, None),
                outcome=outcome,
            )
        )
    return results


def _describe_difference(trial: Trial) -> str:
    difference = trial.comparison.step
    if difference is None:
        return ""
    if difference.quantity == "steps":
        text = f"the run makes {difference.found} steps, and made {difference.expected}"
    elif difference.quantity in ("loss", "learning rate"):
        text = f"the {difference.quantity} is {difference.found}, and was {difference.expected}"
    else:
        text = _DIFFERENT_TENSORS[difference.quantity]
    return f"{text} (rank {difference.rank})" if len(trial.faulty.trace.ranks) > 1 else text


def _lost_variables(trial: Trial) -> list[LostVariable]:
    """Return the variables that may have caused the difference. Those that differ earliest come first."""
    trace = trial.faulty.trace
    difference = trial.comparison.step
    references = [reference.trace for reference in trial.references]
    if difference is not None and difference.rank in trace.processes:
        process = trace.process_of(difference.rank, difference.step)
        last = min(difference.step, process.steps[-1].step)
        at_difference = {each.name: each for each in lost_variables(references, trace, difference.rank, [last])}
        earlier = [step for step in (process.began.step + 1, last - 1) if process.began.step < step < last]
        ordered = lost_variables(references, trace, difference.rank, [*earlier, last])
        return [at_difference.get(each.name, each) for each in ordered]
    if trial.comparison.failed_files:
        rank = trace.ranks[0]
        resumes = [process.began.step + 1 for process in trace.processes[rank][1:]]
        return lost_variables(references, trace, rank, [*resumes, trace.last_step])
    return []


def _fix(variables: Sequence[LostVariable], *, is_declared: bool) -> str:
    """Return the advice for the likeliest cause."""
    outside = (
        "state that no snapshot can see, as in a C extension or another process. Give that state an object with"
        ' state_dict() and load_state_dict(), and add before the loop: lmres.session().add_state("NAME", OBJECT)'
    )
    if not variables:
        return f"the program depends on {outside}"
    name = re.sub(r" in \w+", "", variables[0].name)
    if not is_declared:
        return f"lmres restores the program's variables, so `{name}` evidently gets its value from {outside}"

    holder = re.split(r"\[", name)[0]
    owner, _, attribute = holder.rpartition(".")
    if owner:
        line = f'session.add_state("{owner}", {owner}, fields=["{attribute}"])'
    elif holder != name or str(variables[0].value).startswith("a "):
        line = f'session.add_state("{holder}", {holder})'
    else:
        return f'keep `{name}` in a dict, and add before session.restore(): session.add_state("progress", progress)'
    return f"add before session.restore(): {line}"
