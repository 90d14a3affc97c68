"""Find the first cause of a failure, and the node that it counts against.

A witness is a piece of evidence, or a node that has gone. The first cause is the witness with the most weight, and of
these the earliest. A worker that is killed after another one on its host has exited is not the cause: launchers and
containers kill what is left. The cause is *clear* only if no other witness of the same weight could have been first;
an unclear cause gives no node a strike. A failure that keeps coming back at the same step is counted (``FailureStreak``), so
that a program that always fails comes to an end.

An error of a GPU that may be the program's or the hardware's (``unclear`` in ``scout.device_errors``) counts against a
node only while no other node has such errors too. If it comes at the same step on a second node, it is the program's.
"""

import re
import signal
from dataclasses import dataclass, replace
from operator import attrgetter

from lmres.errors import ExitCode
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, FailureStreak, Plan, Strike
from lmres.rendezvous.protocol.records import Evidence, Gone, Member
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.device_errors import ErrorSource, classify_device_error
from lmres.scout.evidence import LMRES_MEMORY_MARKER, WEIGHT_ORDER
from lmres.scout.failures import failure_traits

EARLY_FAILURE_MS = 120_000
"""A failure this soon after the start of its generation may count as "the same" even if its step is not known."""
RESTORE_WINDOW_STEPS = 1000
"""A failure that first comes more steps than this after a restore is the program's own."""
LOW_PROGRESS_STEPS = 2
"""A run that gains no more with each restart does not get anywhere."""
_NUMBER = re.compile(r"0x[0-9a-fA-F]+|[0-9]+")
_STEP_SEPARATOR = " | step "
_DEVICE_ERROR_SIGNATURE = "an error on the device"
_HOST_LEAD_STEPS = 2
"""The host learns of a kernel's error when it next looks. By then it may be this many steps ahead of the device."""


@dataclass(frozen=True, slots=True)
class ObservedFault:
    """One observation of a failure. ``slot``: set if a whole node has gone. ``is_network``: as in ``HangDiagnosis``.
    The other fields are those of ``Evidence``."""

    weight: str
    revision: int
    cause: Cause
    boot_id: str = ""
    at_ms: int = 0
    fit: bool = True
    slot: int | None = None
    attributed: bool = True
    is_network: bool = False


def device_error_source(cause: Cause | None) -> ErrorSource | None:
    """Return the source of a cause that is an error of a GPU or of NCCL, else None."""
    if cause is None or cause.exception is None:
        return None
    is_memory = cause.exception.type_name.startswith("torch.") and cause.failure_class == "out_of_memory"
    if is_memory:
        return "memory"
    return classify_device_error(cause.exception.message)


def observed_faults(view: StoreView, newest: Plan, done: frozenset[str]) -> list[ObservedFault]:
    """Return the evidence of this generation and the nodes that have gone, in order of arrival."""
    faults = [
        ObservedFault(e.weight, stored.create_revision, e.cause, e.boot_id, e.at_ms, fit=e.fit, attributed=e.attributed)
        for stored, e in view.scan(Evidence, newest.generation)
        if e.reaction == "recover"
    ]
    for node in newest.active:
        if node.node_id not in done:
            node_loss = node_loss_fault(view, node)
            if node_loss is not None:
                faults.append(node_loss)
    return sorted(faults, key=lambda w: w.revision)


def node_loss_fault(view: StoreView, node: ActiveNode) -> ObservedFault | None:
    """Return a witness if this node's agent has left, was declared lost or was restarted."""
    if not node.node_id or view.is_live(node.node_id, node.incarnation):
        return None
    gone = view.gone(node.node_id)
    if gone is not None and gone.incarnation == node.incarnation:
        revision = view.revision_of(Gone, node.node_id)
        cause = view.gone_cause(gone)
    else:
        revision = view.revision_of(Member, node.node_id)
        if view.member(node.node_id) is not None:
            detail = "its agent was restarted"
        else:
            detail = "no heartbeat, and its registration cannot be read"
        cause = view.make_cause(node, "node_lost", detail)
    return ObservedFault(weight="primary", revision=revision, cause=cause, slot=node.slot)


def late_node_faults(view: StoreView, newest: Plan, late: frozenset[str]) -> list[ObservedFault]:
    """Return a witness for each live node that did not become ready in time. It counts as unfit until it is ready."""
    detail = f"was not ready for generation {newest.generation} in time"
    nodes = (n for n in newest.active if n.node_id in late and view.is_live(n.node_id, n.incarnation))
    return [
        ObservedFault("primary", view.revision, view.make_cause(n, "node_unhealthy", detail), fit=False) for n in nodes
    ]


def first_cause(faults: list[ObservedFault]) -> ObservedFault | None:
    """Return the first cause. On one boot of one host its own clock decides, which is more precise than the arrival."""
    if not faults:
        return None
    if any(device_error_source(w.cause) in ("hardware", "program") for w in faults):  # that explains the unclear errors
        faults = [w for w in faults if device_error_source(w.cause) != "unclear"]
    numerical_faults = [w for w in faults if w.cause.trouble]
    if numerical_faults:  # NaN explains the exception that it raises
        faults = numerical_faults
    strongest = min(faults, key=lambda w: (WEIGHT_ORDER[w.weight], w.revision))
    if not strongest.boot_id:
        return strongest

    same_host = [w for w in faults if w.boot_id == strongest.boot_id]
    by_clock = attrgetter("at_ms", "revision")
    earliest = min((w for w in same_host if w.weight == strongest.weight), key=by_clock)
    if earliest.cause.exit_status == -signal.SIGKILL:
        exited = [w for w in same_host if (w.cause.exit_status or 0) > 0 and w.weight == "ambiguous"]
        return min([earliest, *exited], key=by_clock)
    return earliest


def is_conclusive(first_fault: ObservedFault | None, faults: list[ObservedFault]) -> bool:
    """Return whether the first witness really shows the cause, and not only a consequence.

    A broken connection blames no node. If workers on several nodes ended with ambiguous exits, all but one are
    consequences, and it is not known which one is the cause. The same holds for unclear errors of GPUs.
    """
    if first_fault is None:
        return True
    if device_error_source(first_fault.cause) == "unclear":
        affected_nodes = {w.cause.node_id for w in faults if device_error_source(w.cause) == "unclear"}
        return len(affected_nodes) == 1
    if first_fault.weight == "primary":
        return first_fault.attributed
    ambiguous_nodes = {w.cause.node_id for w in faults if w.weight == "ambiguous"}
    return first_fault.weight == "ambiguous" and len(ambiguous_nodes) == 1


def next_streak(
    newest: Plan, first_fault: ObservedFault | None, conclusive: bool, generation_ms: int, resume_step: int
) -> FailureStreak:
    """Return the count of equal failures. ``resume_step``: the step that the next generation restores, 0 for none.

    A failure at an unknown step counts as the same only soon after the start of its generation. No failure counts as
    the same if the run has made progress, that is if the next generation restores a later step than this one did. But
    a newer state on the way to the same failing step is no progress.
    """
    if first_fault is None:
        return FailureStreak()
    signature = _signature(first_fault, conclusive, restored=resume_step > 0)
    if not signature:
        return FailureStreak()

    step = first_fault.cause.step
    previous = newest.streak
    if signature.startswith(_DEVICE_ERROR_SIGNATURE) and _is_same_failure(signature, step, newest):
        signature = previous.signature  # the step may differ a little

    new_steps = (step or 0) - newest.recovery_step
    is_comparable = bool(step) or first_fault.cause.in_set_up or generation_ms <= EARLY_FAILURE_MS
    no_progress = resume_step <= newest.recovery_step or bool(step)
    after_restore = newest.recovery_step > 0 and signature != newest.fallback.own_failure
    if _is_same_failure(signature, step, newest) and is_comparable and (no_progress or first_fault.cause.after_loop):
        is_late = previous.is_late or new_steps > 0
        return replace(previous, count=previous.count + 1, after_restore=after_restore, is_late=is_late)
    after_restore = after_restore and new_steps <= RESTORE_WINDOW_STEPS
    return FailureStreak(signature=signature, count=1, after_restore=after_restore, is_late=new_steps > 0)


def _is_same_failure(signature: str, step: int | None, newest: Plan) -> bool:
    """Return whether the last failure had the same signature.

    The step is not compared if the program started by itself without our parts, because its first step is then not
    known. Without seeking (``direct``) the loop begins anew, so it comes to the same place that many steps later.
    """
    previous = newest.streak.signature
    if signature == previous:
        return True
    failure, _, _ = signature.rpartition(_STEP_SEPARATOR)
    if newest.fallback.hands_off and not newest.recovery_step:
        previous_failure, _, _ = previous.rpartition(_STEP_SEPARATOR)
        return failure == previous_failure

    if failure == _DEVICE_ERROR_SIGNATURE and step is not None:
        candidate_steps = [step]
        if newest.fallback.direct:
            candidate_steps.append(step - newest.recovery_step)
        offsets = range(-_HOST_LEAD_STEPS, _HOST_LEAD_STEPS + 1)
        return any(
            previous == f"{failure}{_STEP_SEPARATOR}{base + offset}" for base in candidate_steps for offset in offsets
        )
    if newest.fallback.direct and step:
        return previous == f"{failure}{_STEP_SEPARATOR}{step - newest.recovery_step}"
    return False


def _signature(fault: ObservedFault, conclusive: bool, *, restored: bool) -> str:
    """Return a text that is equal for equal failures at the same step, or "" if failures can not be compared.

    A signal or a lost node says little by itself, so it counts only at a known step. Numbers in a message (ports,
    process ids, addresses) are left out because they change. So is the rank, where which of several ranks is heard
    first is chance. ``restored``: the next generation restores a state, so steps are counted from the start of the run,
    not of the generation.
    """
    cause = fault.cause
    traits = failure_traits(cause.failure_class)
    if traits.accumulates and cause.step and not restored:
        return ""  # a leak ends every generation after the same number of steps
    if device_error_source(cause) in ("program", "unclear"):
        return f"{_DEVICE_ERROR_SIGNATURE}{_STEP_SEPARATOR}{cause.step}"  # which call, library or thread meets the error first is chance
    if cause.after_loop:
        return f"after the loop{_STEP_SEPARATOR}"  # an upload may fail in another way each time

    if not conclusive:
        description = "several workers, no clear cause"
    elif cause.exception is not None:
        lines = cause.exception.message.strip().splitlines()
        first_line = lines[0][:200] if lines else ""
        description = f"{cause.exception.type_name}: {_NUMBER.sub('#', first_line)}"
    elif cause.rank is not None and cause.exit_status is not None:
        if cause.exit_status < 0 and not cause.step:
            return ""
        detail, _, _ = cause.detail.partition(LMRES_MEMORY_MARKER)
        description = f"rank {cause.rank} {detail}"
    elif (traits.worker_state == "stuck" or traits.invalidates_state) and cause.step:
        description = f"rank {cause.rank}"
    elif cause.failure_class == "node_lost" and cause.step:
        description = f"slot {fault.slot}"
    else:
        return ""
    failure_class = cause.failure_class if conclusive else "unknown"
    return f"{failure_class} | {description}{_STEP_SEPARATOR}{cause.step}"


def charged_node(first_fault: ObservedFault | None, newest: Plan, missing: frozenset[str]) -> ActiveNode | None:
    """Return the node whose worker was at fault, None if no worker was."""
    if first_fault is None or first_fault.weight == "secondary" or first_fault.cause.rank is None:
        return None
    if first_fault.cause.after_loop or first_fault.cause.exit_status == 0:
        return None
    return next((n for n in newest.active if n.node_id == first_fault.cause.node_id and n.node_id not in missing), None)


def next_strikes(
    newest: Plan,
    first_fault: ObservedFault | None,
    charged: ActiveNode | None,
    streak: FailureStreak,
    run_ms: int,
    policy: Recovery,
) -> tuple[Strike, ...]:
    """Return the strikes that still count, with a new one for the ``charged`` node if there is one."""
    window_ms = int(policy.strikes_window_s * 1000)
    strikes = [s for s in newest.strikes if run_ms - s.at_run_ms <= window_ms]
    if charged is not None and first_fault is not None and _counts_as_strike(first_fault.cause, newest, streak):
        # A strike for bad numbers stays only if the same steps were finite when they were repeated.
        is_hardware = device_error_source(first_fault.cause) == "hardware" or first_fault.cause.trouble is not None
        strikes.append(Strike(node_id=charged.node_id, at_run_ms=run_ms, is_hardware=is_hardware))
    return tuple(strikes)


def _counts_as_strike(cause: Cause, newest: Plan, streak: FailureStreak) -> bool:
    """Return whether this failure may come from the node on which it happened."""
    if recurs_across_nodes(cause, newest, streak):
        return False
    if newest.group is not None and cause.exit_status == ExitCode.INFRASTRUCTURE_LOST:
        return False  # the worker must start again because of another replica
    source = device_error_source(cause)
    previous_cause = newest.cause
    if source == "unclear" and previous_cause is not None and device_error_source(previous_cause) == "unclear":
        return previous_cause.node_id == cause.node_id or all(
            node.node_id != previous_cause.node_id for node in newest.active
        )
    return source != "memory" and failure_traits(cause.failure_class).origin == "unclear"


def recurs_across_nodes(cause: Cause, newest: Plan, streak: FailureStreak) -> bool:
    """Return whether this is an unclear error of a GPU that two nodes have had at the same step, one after the other.
    ``streak`` includes it."""
    previous_cause = newest.cause
    if (
        previous_cause is None
        or device_error_source(previous_cause) != "unclear"
        or device_error_source(cause) != "unclear"
    ):
        return False
    if not cause.step or streak.signature != newest.streak.signature:
        return False
    was_excused = newest.verdict == "attributed" and all(strike.node_id != cause.node_id for strike in newest.strikes)
    return previous_cause.node_id != cause.node_id or was_excused
