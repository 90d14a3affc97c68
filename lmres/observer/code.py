"""Summarize which code version a run uses, and which versions made the steps of its current job."""

from collections.abc import Sequence
from dataclasses import dataclass

from lmres.link.version_history import VersionSpan, extend_history, truncate_history
from lmres.observer.run import recovery_reports, run_policy
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.view import StoreView

_OPEN_END = 10**18


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedFiles:
    """The files of a code version, compared with the disk of one host.

    Attributes:
        number: The number of the code version.
        digest: A digest of the files' contents.
        files: The number of files.
        differing: The files that differ on the disk of ``host``. A long list is truncated.
        num_differing: The length of the complete list.
        unpinned: The first files of the program that a recovery would read from the disk, or ``/`` for all.
    """

    number: int
    digest: str
    files: int
    differing: tuple[str, ...]
    num_differing: int
    host: str
    unpinned: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionStatus:
    """One code version of the job.

    Attributes:
        steps: The first and last step of each range that the version contributes to the current training state.
        changed: The files that differ from the previous version.
        rolled_back: Whether the version failed its trial.
    """

    number: int
    steps: tuple[tuple[int, int], ...]
    changed: tuple[str, ...]
    rolled_back: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class CodeStatus:
    """The code of a run.

    Attributes:
        version: The number of the running version.
        is_pinned: Whether recoveries use that version instead of the files on disk.
        trial_until_step: The step whose snapshot ends the version's trial, or None outside a trial.
        pinned: The version's files, or None if they are not known yet.
        versions: The versions in the plans that the store still has, oldest first.
    """

    version: int
    is_pinned: bool
    trial_until_step: int | None
    pinned: PinnedFiles | None
    versions: tuple[VersionStatus, ...]


def code_status(view: StoreView, step: int | None, pinned: PinnedFiles | None) -> CodeStatus | None:
    """Build the code status of a run whose current step is ``step``, or return None before its first plan."""
    newest = view.newest_plan()
    if newest is None:
        return None

    plans = [plan for plan in view.plans_after(0) if plan.generation >= view.removed_generation]
    spans = truncate_history(_version_spans(view, plans), step or newest.recovery_step)
    rejected = {plan.rejected_code.number for plan in plans if plan.rejected_code is not None}
    codes = {plan.code_version.number: plan.code_version for plan in plans}
    versions = tuple(
        VersionStatus(
            number=number,
            steps=tuple((span.first_step, span.last_step) for span in spans if span.version == number),
            changed=codes[number].changed,
            rolled_back=number in rejected,
        )
        for number in sorted(codes)
    )

    running = newest.code_version.number
    policy = run_policy(view.config)
    trial = None if view.is_over else view.open_trial()
    return CodeStatus(
        version=running,
        is_pinned=policy is not None and policy.workers.code == "pinned",
        trial_until_step=trial.until_step if trial is not None else None,
        pinned=pinned if pinned is not None and pinned.number == running else None,
        versions=versions,
    )


def _version_spans(view: StoreView, plans: Sequence[Plan]) -> list[VersionSpan]:
    """Follow consecutive plans to find the version of each step. The last span has no real end."""
    spans: list[VersionSpan] = []
    for plan in plans:
        code = plan.code_version
        start = _restart_step(view, plan)
        if not spans:  # earlier plans with the same version may have been pruned
            first_plan = view.get(Plan, 1) or plan
            start = first_plan.recovery_step if plan.code is None else code.from_step
        elif start is None and code.number != spans[-1].version:
            start = (plan.rejected_code or code).from_step
        if start is not None:
            spans = extend_history(spans, VersionSpan(version=code.number, first_step=start + 1, last_step=_OPEN_END))
    return spans


def _restart_step(view: StoreView, plan: Plan) -> int | None:
    """Return the step to which a plan takes the whole run, or None if it does not, or if that step is unknown."""
    if plan.action == "stop" or len(plan.parts) < len(plan.generations):
        return None
    if plan.recovery_step or any(report.level == "start" for report in recovery_reports(view, plan.generation)):
        return plan.recovery_step
    return None
