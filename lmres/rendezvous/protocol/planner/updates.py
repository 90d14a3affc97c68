"""Answer ``lmres update``: compare the files that the nodes have staged, and plan the start of the new code version.

Nothing restarts unless all active nodes have compiled the same changes. The workers then pause as for a rehearsal
(``restarts.py``), and the plan restores the paused step with the new version on trial (``trials.py``).
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

from lmres.rendezvous.protocol import pausing
from lmres.rendezvous.protocol.plan import CodeVersion, Plan, UpdateTrial, format_names
from lmres.rendezvous.protocol.planner import restarts
from lmres.rendezvous.protocol.planner.decisions import Decision, PlannerContext, Wait
from lmres.rendezvous.protocol.records import CodeStaged, Update, UpdateDeclined
from lmres.rendezvous.protocol.view import StoreView

TRIAL_STEPS = 5
"""The number of new steps that a code version must complete to be accepted."""
STAGING_TIMEOUT_MS = 60_000
TIMEOUT_FACTOR = 3
"""A trial may be this many times slower than the slowest start or step so far, plus the margins below."""
START_MARGIN_MS = 30_000
STEP_MARGIN_MS = 15_000
SEEK_SHARE = 0.1
"""The share of the training time that a start gets in addition, because a data loader may reread its consumed data."""
MAX_SEEK_MS = 600_000
MAX_ARGUMENTS = 256
MAX_ARGUMENT_CHARS = 16_384
UNTRUSTED_ARGUMENTS = (
    "new arguments can make the program run any code, so they require a private run; edit a configuration file"
    " instead, or start the next job with a secret_file (see lmres secret)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class StagedChanges:
    """The changed files on which the active nodes agree, and the time limits for ``UpdateTrial``."""

    changed: tuple[str, ...]
    start_timeout_ms: int
    step_timeout_ms: int


def pending_update(view: StoreView) -> Update | None:
    """Return the operator's open request, or None. A decline or a newer plan closes a request."""
    request = view.get(Update)
    if request is None or request.generation != view.generation or view.group is not None:
        return None
    if view.get(UpdateDeclined, request.generation, request.number) is not None:
        return None
    return request


def arguments_problem(arguments: Sequence[str]) -> str:
    """Return why a worker cannot be started with these arguments, or an empty string. Never quotes an argument."""
    length = sum(map(len, arguments))
    if len(arguments) > MAX_ARGUMENTS or length > MAX_ARGUMENT_CHARS:
        return (
            f"found {len(arguments)} arguments with {length} characters, but at most {MAX_ARGUMENTS} arguments with"
            f" {MAX_ARGUMENT_CHARS} characters are allowed; move some settings into a configuration file"
        )
    if any(char == "\0" or "\ud800" <= char <= "\udfff" for argument in arguments for char in argument):
        return "an argument contains a NUL character or invalid UTF-8; remove it"
    return ""


def decline(context: PlannerContext, newest: Plan, request: Update, reason: str) -> Wait:
    """Return a ``Wait`` with the record that declines an update.

    Args:
        context: The planner's inputs.
        newest: The newest committed plan.
        request: The request to decline.
        reason: Why the update is not possible.
    """
    return restarts.decline(context, newest, request, reason)


def staged_changes(context: PlannerContext, newest: Plan, request: Update) -> StagedChanges | Wait:
    """Collect the nodes' ``CodeStaged`` reports.

    Returns:
        The changes, if the workers should restart with them. Otherwise a ``Wait``, which either waits for reports or
        carries the record that answers the request.
    """
    view = context.view
    reports = {
        node_id: report
        for node_id, report in view.by_node(CodeStaged, request.generation).items()
        if report.number == request.number and view.is_live(node_id, report.incarnation)
    }
    active = [node.node_id for node in newest.active if view.is_live(node.node_id, node.incarnation)]
    missing = [node_id for node_id in active if node_id not in reports]
    if missing and not context.observed.staging_overdue:
        return Wait(reason=f"an update ({request.reason}); waiting for {format_names(missing)} to read the files")

    if problem := _staging_problem(active, reports):
        return decline(context, newest, request, problem)

    first = reports[active[0]]
    has_new_arguments = request.arguments not in (None, newest.code_version.arguments)
    # A run that waits for an update may have failed because of its data or packages, so it restarts in any case.
    is_unchanged = not first.changes_digest and not has_new_arguments and view.awaited_update() is None
    if is_unchanged or request.dry_run:
        answer = replace(
            request.declined(""), outcome="unchanged" if is_unchanged else "checked", changed=first.changed
        )
        return Wait(reason="training is running", record=answer)

    seek_ms = min(round(SEEK_SHARE * (newest.run_ms + context.observed.generation_ms)), MAX_SEEK_MS)
    start_ms = max(report.longest_start_ms for report in reports.values())
    step_ms = max(report.longest_step_ms for report in reports.values()) or start_ms
    start_timeout_ms = 0
    step_timeout_ms = 0
    # The trial of a fix runs code that has never completed, such as a first evaluation, so its duration is unknown.
    if start_ms and view.awaited_update() is None:
        start_timeout_ms = TIMEOUT_FACTOR * (start_ms + step_ms) + START_MARGIN_MS + seek_ms
        step_timeout_ms = TIMEOUT_FACTOR * step_ms + STEP_MARGIN_MS
    return StagedChanges(
        changed=first.changed,
        start_timeout_ms=request.step_timeout_ms or start_timeout_ms,
        step_timeout_ms=request.step_timeout_ms or step_timeout_ms,
    )


def _staging_problem(node_ids: Sequence[str], reports: dict[str, CodeStaged]) -> str:
    """Return why these nodes cannot switch to their staged files, or an empty string."""
    if not node_ids:
        return "all nodes that knew the program's files are gone; end the run with lmres stop, and start a new job"
    if missing := [node_id for node_id in node_ids if node_id not in reports]:
        return (
            f"{format_names(missing)} did not read the files within {STAGING_TIMEOUT_MS // 1000} s;"
            " check the file system, and try again"
        )
    for node_id in node_ids:
        if reports[node_id].problem:
            return f"on {node_id}: {reports[node_id].problem}"

    first = reports[node_ids[0]]
    for node_id in node_ids:
        other = reports[node_id]
        if other.changes_digest != first.changes_digest:
            return (
                f"the nodes have different edits on disk ({first.node_id}: {format_names(first.changed) or 'none'};"
                f" {node_id}: {format_names(other.changed) or 'none'}); copy the same files to all hosts, and try again"
            )
    return ""


def with_trial(plan: Plan, newest: Plan, request: Update, staged: StagedChanges, step: int) -> Plan:
    """Make a plan start the new code version. The trial covers ``TRIAL_STEPS`` steps beyond any repeated steps.

    Args:
        plan: The plan that restarts the workers, with ``steps_made`` set.
        newest: The newest committed plan.
        request: The update request.
        staged: The changes that the nodes have staged.
        step: The step that the plan restores.
    """
    previous = newest.code_version
    arguments = previous.arguments if request.arguments is None else request.arguments
    code = CodeVersion(
        number=request.version, request=request.number, from_step=step, arguments=arguments, changed=staged.changed
    )
    trial = UpdateTrial(
        previous=previous,
        until_step=max(step, plan.steps_made) + TRIAL_STEPS,
        same=request.same,
        allow_state_loss=request.allow_state_loss,
        start_timeout_ms=staged.start_timeout_ms,
        step_timeout_ms=staged.step_timeout_ms,
    )
    return replace(plan, code=code, trial=trial)


def describe(request: Update) -> str:
    """Return the beginning of the reason of an update's plan."""
    return f"an update to code version {request.version} ({request.reason})"


def update(context: PlannerContext, newest: Plan, request: Update) -> Decision:
    """Pause the training workers and restart them with the new code version, or answer without a restart."""
    staged = staged_changes(context, newest, request)
    if isinstance(staged, Wait):
        return staged
    if problem := restarts.pause_blocked_reason(context.view, newest, context.checkpointing):
        return decline(context, newest, request, problem)

    reason = describe(request)
    extra_steps = pausing.REHEARSED_STEPS if request.same else 0
    if is_near_kept_step(context, newest, extra_steps + TRIAL_STEPS):
        return Wait(reason=f"{reason}; waiting for the next checkpoint of checkpoint.durable.keep_every")
    state = restarts.paused_state(context, newest, newest.active, reason)
    if isinstance(state, str):
        return decline(context, newest, request, state)
    if isinstance(state, Wait):
        return replace(state, extra_steps=extra_steps)

    plan = restarts.planned_restart(context, newest, newest.active, state, reason)
    plan = replace(plan, steps_made=state.step + extra_steps)
    return restarts.commit(request, with_trial(plan, newest, request, staged, state.step), state)


def is_near_kept_step(context: PlannerContext, newest: Plan, trial_steps: int) -> bool:
    """Return whether a ``keep_every`` snapshot would fall into the trial, and replace the one that a rollback needs."""
    keep_every = context.checkpointing.keep_every
    reach = trial_steps + 1  # the workers may make another step before they pause
    if keep_every <= reach or pausing.max_step_limit(context.view, newest):
        return False
    return keep_every - context.observed.step % keep_every <= reach
