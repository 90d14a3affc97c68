"""Find the first cause of a failure, and the node to blame for it.

A fault is observed either as evidence or as the loss of a node. The first cause is the earliest of the faults with the
highest weight. A worker that is killed after another worker on its host has exited is not the cause, because launchers
and containers kill the remaining processes.

The cause is *conclusive* only if no other fault of the same weight could have come first. An inconclusive cause gives
no node a strike. Failures that recur at the same step are counted in a ``FailureStreak``, so that a program that always
fails is eventually stopped.

Some GPU errors can come from either the program or the hardware (``unclear`` in ``scout.device_errors``). They count
against a node only while no other node has them too. If such an error recurs at the same step on a second node, it is
attributed to the program.
"""

import re
import signal
from dataclasses import dataclass, replace
from operator import attrgetter

from lmres.errors import ExitCode
from lmres.policy.schema import Recovery
from lmres.rendezvous.protocol.plan import ActiveNode, Cause, FailureStreak, Plan, Strike
from lmres.rendezvous.protocol.records import Done, Evidence, Gone, Member
from lmres.rendezvous.protocol.view import StoreView
from lmres.scout.device_errors import ErrorSource, classify_device_error
from lmres.scout.evidence import LMRES_MEMORY_MARKER, WEIGHT_ORDER
from lmres.scout.failures import failure_traits

EARLY_FAILURE_MS = 120_000
"""A failure at an unknown step can extend a streak if it occurs within this time of the generation's start."""
RESTORE_WINDOW_STEPS = 1000
"""A failure that first occurs more than this many steps after a restore is not attributed to the restore."""
LOW_PROGRESS_STEPS = 2
"""A restart that gains at most this many steps does not count as real progress."""
_NUMBER = re.compile(r"0x[0-9a-fA-F]+|[0-9]+")
_STEP_SEPARATOR = " | step "
_DEVICE_ERROR_SIGNATURE = "an error on the device"
HOST_LEAD_STEPS = 2
"""Kernel errors are reported asynchronously. The host may be this many steps ahead of the device when it sees one."""


@dataclass(frozen=True, slots=True)
class ObservedFault:
    """A candidate for the first cause of a failure: evidence, a lost or late node, or a diagnosed hang.

    Attributes:
        weight: How directly the observation shows a cause: ``primary``, ``ambiguous`` or ``secondary``.
        revision: The store revision at which the fault became known.
        cause: What failed, and where.
        boot_id: The boot id of the reporting host. Empty unless the fault comes from ``Evidence``.
        at_ms: The reporter's monotonic time. Comparable only between faults with the same ``boot_id``.
        fit: False if the affected node cannot continue to train.
        slot: The node's slot if the run loses the whole node for good, otherwise None.
        attributed: Whether the faulty node is known.
        is_network: Whether a hang diagnosis points to the network.
    """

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
    """Classify a GPU or NCCL error by its source. Return None for any other cause."""
    if cause is None or cause.exception is None:
        return None
    is_memory = cause.exception.type_name.startswith("torch.") and cause.failure_class == "out_of_memory"
    if is_memory:
        return "memory"
    return classify_device_error(cause.exception.message)


def observed_faults(view: StoreView, newest: Plan, done: frozenset[str]) -> list[ObservedFault]:
    """Collect the current generation's failure evidence and node losses, in order of arrival.

    The loss of a node in ``done`` is ignored, because its workers have already succeeded.
    """
    faults = [
        ObservedFault(e.weight, stored.create_revision, e.cause, e.boot_id, e.at_ms, fit=e.fit, attributed=e.attributed)
        for stored, e in view.scan(Evidence, newest.generation)
        if e.reaction == "recover"
    ]
    faults += _repeated_corruptions(view, newest, done)
    for node in newest.active:
        if node.node_id not in done:
            node_loss = node_loss_fault(view, node)
            if node_loss is not None:
                faults.append(node_loss)
    return sorted(faults, key=lambda w: w.revision)


def _repeated_corruptions(view: StoreView, newest: Plan, done: frozenset[str]) -> list[ObservedFault]:
    """Return a fault for each node that has computed wrong results again. It must not train even without a standby."""
    suspects = set(newest.corrupt_nodes or ()) - done
    slots = {node.node_id: node.slot for node in newest.active if node.node_id in suspects}
    faults = []
    for stored, evidence in view.scan(Evidence, newest.generation):
        cause = evidence.cause
        is_blamed = evidence.attributed and (evidence.evict or evidence.reaction == "replace")
        if is_blamed and cause.failure_class == "silent_corruption" and cause.node_id in slots:
            # Another class, since only the evidence itself tells whether the training state is affected.
            unfit = replace(cause, failure_class="node_unhealthy", detail="has computed wrong results a second time")
            faults.append(ObservedFault("primary", stored.create_revision, unfit, fit=False, slot=slots[cause.node_id]))
    return faults


def node_loss_fault(view: StoreView, node: ActiveNode) -> ObservedFault | None:
    """Return a fault if the node's agent has left, was declared lost or was restarted; otherwise None."""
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


def has_lost_node(view: StoreView, plan: Plan) -> bool:
    """Return whether a node of ``plan`` is gone although its workers have not succeeded. The others wait for it."""

    def find() -> bool:
        done = view.by_node(Done, plan.generation)
        return any(node_loss_fault(view, node) is not None for node in plan.active if node.node_id not in done)

    return view.memoize(("has lost node", plan.group, plan.generation), find)


def late_node_faults(view: StoreView, newest: Plan, late: frozenset[str]) -> list[ObservedFault]:
    """Return a fault for each live node that was not ready in time. The node counts as unfit until it is ready."""
    detail = "was not ready to start its workers in time"
    nodes = (n for n in newest.active if n.node_id in late and view.is_live(n.node_id, n.incarnation))
    return [
        ObservedFault("primary", view.revision, view.make_cause(n, "node_unhealthy", detail), fit=False) for n in nodes
    ]


def first_cause(faults: list[ObservedFault]) -> ObservedFault | None:
    """Pick the fault that caused the others: the earliest one with the highest weight. Return None without faults.

    Faults with the same boot id are ordered by their host's clock, which is more precise than the order of arrival.
    """
    if not faults:
        return None
    if any(device_error_source(w.cause) in ("hardware", "program") for w in faults):  # these explain "unclear" errors
        faults = [w for w in faults if device_error_source(w.cause) != "unclear"]
    if any(w.cause.exception and w.cause.exception.hint == "invalid_values" for w in faults):
        faults = [w for w in faults if not w.cause.trouble]  # an aborted collective also passes such values to peers
    numerical_faults = [w for w in faults if w.cause.trouble]
    if numerical_faults:  # non-finite values explain the exceptions that follow them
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
    """Return whether the first fault is known to be the cause of the failure, rather than a consequence.

    A broken connection is never conclusive. If workers on several nodes have ambiguous exits, any one of them could be
    the cause. The same holds for ``unclear`` GPU errors on several nodes.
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
    """Extend the streak of identical failures with this failure, or start a new streak.

    A failure at an unknown step extends the streak only early in its generation or during setup, and only if the run
    has made no progress. Progress means that the next generation restores a later step than the current one did. A
    newer snapshot does not count as progress if the program still fails at the same known step.

    Args:
        newest: The newest committed plan.
        first_fault: The first cause of the failure, or None if nothing failed.
        conclusive: Whether ``first_fault`` is known to be the cause.
        generation_ms: How long the current generation has lasted.
        resume_step: The step that the next generation restores, or 0 if there is no snapshot.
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
    """Return whether a failure's signature matches that of the previous failure.

    Steps are not compared if the program ran without lmres and without a snapshot, because its starting step is then
    unknown. After a restore without seeking (``Fallback.direct``), the loop starts from its beginning, so the failing
    step is offset by the restored step.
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
        offsets = range(-HOST_LEAD_STEPS, HOST_LEAD_STEPS + 1)
        return any(
            previous == f"{failure}{_STEP_SEPARATOR}{base + offset}" for base in candidate_steps for offset in offsets
        )
    if newest.fallback.direct and step:
        return previous == f"{failure}{_STEP_SEPARATOR}{step - newest.recovery_step}"
    return False


def _signature(fault: ObservedFault, conclusive: bool, *, restored: bool) -> str:
    """Build a string that is equal for identical failures at the same step.

    A signal or a node loss carries little information, so it gets a signature only if its step is known. Numbers in
    exception messages (ports, process ids, addresses) are masked because they vary. The rank is omitted where any of
    several ranks could have reported first.

    Args:
        fault: The first cause of the failure.
        conclusive: Whether ``fault`` is known to be the cause.
        restored: Whether the next generation restores a snapshot, so that steps count from the start of the run instead
            of the start of the generation.

    Returns:
        The signature, or an empty string if this failure cannot be compared with others.
    """
    cause = fault.cause
    traits = failure_traits(cause.failure_class)
    if traits.accumulates and cause.step and not restored:
        return ""  # a leak ends every generation after the same number of steps
    if device_error_source(cause) in ("program", "unclear"):
        # Leave out the message: any call, library or thread may be the first to hit the error.
        return f"{_DEVICE_ERROR_SIGNATURE}{_STEP_SEPARATOR}{cause.step}"
    if cause.after_loop:
        return f"after the loop{_STEP_SEPARATOR}"  # an upload, for example, may fail differently each time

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
    """Return the node whose worker caused the failure, or None if no worker did or the node is in ``missing``."""
    if first_fault is None or first_fault.weight == "secondary":
        return None
    if first_fault.cause.rank is None and failure_traits(first_fault.cause.failure_class).worker_state != "stuck":
        return None  # only a hang can be attributed to several ranks of one node
    if first_fault.cause.after_loop or first_fault.cause.exit_status == 0:
        return None
    return next((n for n in newest.active if n.node_id == first_fault.cause.node_id and n.node_id not in missing), None)


def is_verdict(cause: Cause) -> bool:
    """Return whether lmres has stopped workers that plain torchrun would have left running, or left waiting."""
    traits = failure_traits(cause.failure_class)
    return traits.is_verdict and not (traits.worker_state == "stuck" and cause.exception is not None)


def next_strikes(
    newest: Plan,
    first_fault: ObservedFault | None,
    charged: ActiveNode | None,
    streak: FailureStreak,
    run_ms: int,
    policy: Recovery,
) -> tuple[Strike, ...]:
    """Drop expired strikes, and add one for the charged node if the failure may be that node's fault.

    Args:
        newest: The newest committed plan.
        first_fault: The first cause of the failure, or None if nothing failed.
        charged: The node whose worker caused the failure, or None to add no strike.
        streak: The failure streak, including this failure.
        run_ms: The total duration of all generations so far, which serves as the timestamp of a strike.
        policy: The ``recovery`` section of the policy.
    """
    window_ms = int(policy.strikes_window_s * 1000)
    strikes = [s for s in newest.strikes if run_ms - s.at_run_ms <= window_ms]
    if charged is not None and first_fault is not None and _counts_as_strike(first_fault.cause, newest, streak):
        # A strike for non-finite values is kept only if the repeated steps are finite, which points to the hardware.
        is_hardware = device_error_source(first_fault.cause) == "hardware" or first_fault.cause.trouble is not None
        strikes.append(Strike(node_id=charged.node_id, at_run_ms=run_ms, is_hardware=is_hardware))
    return tuple(strikes)


def _counts_as_strike(cause: Cause, newest: Plan, streak: FailureStreak) -> bool:
    """Return whether the node on which a failure occurred may have caused it."""
    if recurs_across_nodes(cause, newest, streak):
        return False
    if newest.group is not None and cause.exit_status == ExitCode.INFRASTRUCTURE_LOST:
        return False  # another replica group forced this worker to restart
    source = device_error_source(cause)
    previous_cause = newest.cause
    if source == "unclear" and previous_cause is not None and device_error_source(previous_cause) == "unclear":
        return previous_cause.node_id == cause.node_id or all(
            node.node_id != previous_cause.node_id for node in newest.active
        )
    return source != "memory" and failure_traits(cause.failure_class).origin == "unclear"


def recurs_across_nodes(cause: Cause, newest: Plan, streak: FailureStreak) -> bool:
    """Return whether an ``unclear`` GPU error occurred at the same step on two nodes in succession.

    Such an error is attributed to the program. ``streak`` must already include this failure.
    """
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
