"""Plan the shutdown of preempted nodes, and divide the grace period among its phases.

A scheduler that stops a job signals every agent within a second or two, and kills the remaining processes after a grace
period (often 30 s). The newest snapshot must be persisted by then, because the hosts' memory is lost:

    signal ─▶ gather ─▶ pause ─▶ tell ─▶ stop plan ─▶ write ─▶ exit
              │         │        │       │            └ each vault persists its ranks' snapshots (``SaveResult``)
              │         │        │       └ names the step and its writers; the workers are stopped
              │         │        └ vaults report their inventories; the newest step that all ranks have is chosen
              │         └ all ranks capture the same step and pause (``pausing``)
              └ is the whole job being preempted, or can a standby take over?

Each phase ends when its work is done or its share of the grace period runs out. The next phase proceeds with whatever
is available. For example, if the workers did not pause in time, the newest existing snapshot is persisted.

In a container, the store exits with the agent that started it, so a standby cannot replace that agent. If it must exit,
it asks the whole run to stop (``StopRequest``). The same phases follow, and the exit code asks for a new job.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, get_args

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import (
    PART_NAMES,
    SnapshotInventory,
    SnapshotKey,
    StatePart,
    shared_part_writers,
    writer_hints,
)
from lmres.rendezvous.protocol.plan import Plan, format_names
from lmres.rendezvous.protocol.planner.resume import Checkpointing, ResumePoint
from lmres.rendezvous.protocol.records import LocalDirectory, SaveResult, SaveSummary
from lmres.rendezvous.protocol.view import StoreView
from lmres.system.formatting import pluralize
from lmres.system.option_names import OptionNames

Phase = Literal["gather", "pause", "tell", "over"]
"""The phase of the grace period. In ``tell`` the vaults report their inventories; ``over`` means wait no longer."""

GATHER_MS = 2_500
"""How long to wait for other agents' notices. All agents of a job get the signal within a second or two."""
PAUSE_SHARE = 0.4
REPORT_SHARE = 0.6
WRITE_SHARE = 0.9
"""The deadlines for pausing, reporting and writing, as fractions of the grace period. The rest is for exiting."""
MIN_REPORT_SHARE = 0.05
"""The fraction of the grace period that the vaults get for reporting, even if a store outage used up their phase."""
EXTENDED_GRACE_MS = 600_000
"""The grace period when no kill is imminent: after an operator's stop request, or after a warning signal."""
STORE_HOST_LINGER_MS = 30_000
"""How long an agent whose exit would end the store waits for the other agents to leave a finished run."""
WARNING_SIGNALS = frozenset({"SIGUSR1"})
"""Signals that a scheduler sends some time before the final one (``sbatch --signal``)."""
INTERRUPT_REASON = "SIGINT received"
"""The ``Notice.reason`` after Ctrl-C, whose user waits for the exit and has not asked for files."""
DUPLICATE_SIGNAL_MS = 1_000
"""A second signal within this time is ignored, because launchers may forward a signal that the agent already got."""
_MAX_PROBLEMS = 32
_WILL_BE_WRITTEN = " will be written to "


# -- one agent's signals ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """The local record of a signal that asked this agent to terminate.

    Attributes:
        reason: A description that names the signal.
        at_ms: When the signal arrived, by the agent's clock.
        within_ms: The grace period, counted from ``at_ms``.
        is_warning: Whether this is an advance warning, with the final signal still to come.
    """

    reason: str
    at_ms: int
    within_ms: int
    is_warning: bool = False

    @property
    def deadline_ms(self) -> int:
        return self.at_ms + self.within_ms

    @property
    def exit_code(self) -> ExitCode:
        return ExitCode.STOPPED if self.reason == INTERRUPT_REASON else ExitCode.PREEMPTED

    def is_expired(self, now_ms: int) -> bool:
        """Return whether the agent must exit now, even if the shutdown is incomplete."""
        return now_ms - self.at_ms >= WRITE_SHARE * self.within_ms


def notice_after_signal(previous: Notice | None, signal: str, now_ms: int, grace_ms: int) -> Notice | None:
    """Update the agent's termination notice when a signal arrives.

    Args:
        previous: The notice from an earlier signal, if any.
        signal: The name of the signal, such as ``SIGTERM``.
        now_ms: The current time on the agent's clock.
        grace_ms: The grace period for a signal that is not a warning.

    Returns:
        The notice now in effect, or None if this is a repeated termination request and the agent must exit immediately.
    """
    is_warning = signal in WARNING_SIGNALS
    within_ms = EXTENDED_GRACE_MS if is_warning else grace_ms
    notice = Notice(reason=f"{signal} received", at_ms=now_ms, within_ms=within_ms, is_warning=is_warning)
    if previous is None:
        return notice
    if previous.is_warning and not is_warning:
        return notice  # the final signal after the warning
    if is_warning or now_ms - previous.at_ms < DUPLICATE_SIGNAL_MS:
        return previous
    return None


# -- the grace period -------------------------------------------------------------------------------------------------


def phase_of(waited_ms: int, within_ms: int) -> Phase:
    """Return the phase that a grace period of ``within_ms`` has reached ``waited_ms`` after the signal."""
    if waited_ms < min(GATHER_MS, PAUSE_SHARE / 2 * within_ms):
        return "gather"
    if waited_ms < PAUSE_SHARE * within_ms:
        return "pause"
    if waited_ms < REPORT_SHARE * within_ms:
        return "tell"
    return "over"


def slow_write_warning(write_s: float | None, leave_within_s: float) -> str:
    """Return a warning if a checkpoint write of ``write_s`` may not fit in the grace period, or an empty string."""
    share = WRITE_SHARE - PAUSE_SHARE
    if write_s is None or write_s <= share * leave_within_s:
        return ""
    return (
        f"writing a checkpoint takes {write_s:.1f} s, but recovery.leave_within_s ({leave_within_s:g} s) may leave only"
        f" {share * leave_within_s:.1f} s for it, so a preemption may lose the steps since the last checkpoint."
        f" Raise the setting to {math.ceil(write_s / share)} s and the scheduler's grace period beyond that,"
        " or send SIGUSR1 that much earlier"
    )


@dataclass(slots=True)
class PreemptionTimer:
    """Tracks the grace period of each preemption notice on this agent's clock.

    It records when the agent first read each notice, and when the vaults' inventories first became due.
    """

    _first_seen_ms: dict[tuple[str, int], int] = field(default_factory=dict)
    _inferred_ms: dict[str, int] = field(default_factory=dict)
    _reports_requested_ms: dict[tuple[str, int], int] = field(default_factory=dict)

    def record_going(self, view: StoreView, node_ids: Iterable[str], now_ms: int) -> None:
        """Note that the deciders allow these nodes to exit, so their notices are past the ``gather`` phase.

        An agent that is not a decider reads no notices, but may have to take over while these nodes are saving.
        """
        for member in view.live_among(node_ids):
            self._inferred_ms.setdefault(member.incarnation, now_ms - GATHER_MS)

    def phase(self, view: StoreView, newest: Plan | None, now_ms: int) -> Phase:
        """Return the latest phase that any notice has reached."""
        keys = []
        if newest is not None:
            for node_id in preempted_nodes(view, newest):
                notice = view.preemption_notice(node_id)
                if notice is not None:
                    keys.append((notice.incarnation, notice.within_ms))
            stop = view.stop_request()
            if stop is not None and stop.store_host:
                keys.append((stop.store_host, stop.within_ms))
        self._first_seen_ms = {key: self._first_seen_ms.get(key, self._inferred_ms.pop(key[0], now_ms)) for key in keys}

        phases: list[Phase] = ["gather"]
        for key in keys:
            _, within_ms = key
            phase = phase_of(now_ms - self._first_seen_ms[key], within_ms=within_ms)
            if phase in ("tell", "over"):
                requested_ms = self._reports_requested_ms.setdefault(key, now_ms)
                if now_ms - requested_ms < MIN_REPORT_SHARE * within_ms:
                    phase = "tell"
            phases.append(phase)
        return max(phases, key=get_args(Phase).index)


# -- preempted nodes --------------------------------------------------------------------------------------------------


def preempted_nodes(view: StoreView, newest: Plan) -> tuple[str, ...]:
    """Return the live active nodes that have published a preemption notice."""
    return tuple(
        n.node_id for n in newest.active if view.is_live(n.node_id, n.incarnation) and view.preemption_notice(n.node_id)
    )


def was_preempted(view: StoreView) -> bool:
    """Return whether a scheduler stopped the job. The next job may then start before this job's agents exit."""
    newest = view.newest_plan()
    stop = view.stop_request()
    if newest is None or newest.action != "stop":
        return False
    return bool(newest.is_preempted) or has_notice(view, newest) or (stop is not None and bool(stop.store_host))


def has_notice(view: StoreView, plan: Plan) -> bool:
    """Return whether any of the plan's nodes has published a preemption notice, even if it is gone by now."""
    return any(view.preemption_notice(n.node_id) for n in plan.active)


def was_stopped(exit_code: int | None) -> bool:
    """Return whether an operator or a scheduler has stopped a run that ended with this exit code."""
    return exit_code in (ExitCode.STOPPED, ExitCode.PREEMPTED)


@dataclass(frozen=True, slots=True)
class Shutdown:
    """A pending exit of the whole run, or of nodes that no standby can replace.

    Attributes:
        reason: Why the nodes are exiting.
        nodes: The preempted active nodes.
        stops_run: Whether the whole run stops.
        is_undecided: Whether it is still unknown if the whole job is being preempted.
        exit_code: The run's exit code if it stops.
        sets_aside: Whether the newest snapshot is written to files even without a checkpoint directory.
    """

    reason: str
    nodes: tuple[str, ...] = ()
    stops_run: bool = False
    is_undecided: bool = False
    exit_code: ExitCode = ExitCode.PREEMPTED
    sets_aside: bool = True

    def keeps_state(self, checkpointing: Checkpointing) -> bool:
        """Return whether the training state outlives the shutdown, in files or on the remaining nodes."""
        return checkpointing.enabled and (checkpointing.directory is not None or self.sets_aside or not self.stops_run)


def pending_shutdown(view: StoreView, newest: Plan, *, spare: int, phase: Phase, others_wait: bool) -> Shutdown | None:
    """Determine whether a stop request or preemption notices require a shutdown.

    Args:
        view: The records read from the store.
        newest: The newest committed plan.
        spare: The number of nodes that are available as replacements.
        phase: The current phase of the grace period.
        others_wait: Whether the run continues when only some nodes are preempted and no standby is available.

    Returns:
        The shutdown, or None if no node is exiting or the spare nodes can take over.
    """
    stop = view.stop_request()
    if stop is not None and stop.store_host:
        if all(view.preemption_notice(m.node_id) for m in view.live_members()):
            shutdown = Shutdown(f"the job was asked to terminate, and {stop.reason}", stops_run=True)
            return _apply_interrupt(shutdown, view, [m.node_id for m in view.live_members()])
        if phase == "gather" and view.preemption_notice(stop.store_host) is not None:
            return Shutdown(f"{stop.reason}; waiting to see whether the whole job is terminating", is_undecided=True)
        reason = f"{stop.reason}, so the job must be restarted"
        return Shutdown(reason, stops_run=True, exit_code=ExitCode.INFRASTRUCTURE_LOST)
    if stop is not None:
        reason = f"stopped by the operator: {stop.reason}"
        return Shutdown(reason, stops_run=True, exit_code=ExitCode.STOPPED, sets_aside=not stop.discard)

    nodes = preempted_nodes(view, newest)
    if not nodes:
        return None
    reasons = {notice.reason for notice in map(view.preemption_notice, nodes) if notice is not None}
    details = f"{format_names(nodes)}: {', '.join(sorted(reasons))}"
    preempted = set(nodes)
    if phase == "gather" and any(m.node_id not in preempted for m in view.live_members()):
        return Shutdown(f"{details}; waiting to see whether the whole job is terminating", is_undecided=True)
    if len(nodes) <= spare:
        return None
    if all(n.node_id in preempted for n in newest.active if view.is_live(n.node_id, n.incarnation)):
        reason = f"the job was asked to terminate ({details})"
        return _apply_interrupt(Shutdown(reason, nodes=nodes, stops_run=True), view, nodes)
    if not others_wait:
        return Shutdown(
            f"{details}; no standby is available and recovery.on_no_standby is fail", nodes=nodes, stops_run=True
        )
    return Shutdown(details, nodes=nodes)


def _apply_interrupt(shutdown: Shutdown, view: StoreView, node_ids: Iterable[str]) -> Shutdown:
    """Make the shutdown a requested stop that sets nothing aside, if all these nodes leave because of Ctrl-C."""
    notices = map(view.preemption_notice, node_ids)
    if all(notice is not None and notice.reason == INTERRUPT_REASON for notice in notices):
        return replace(shutdown, exit_code=ExitCode.STOPPED, sets_aside=False)
    return shutdown


# -- the stop plan ----------------------------------------------------------------------------------------------------


def with_checkpoint(
    plan: Plan,
    state: ResumePoint,
    inventories: tuple[SnapshotInventory, ...],
    *,
    node_by_rank: Mapping[int, str],
    silent: Sequence[str],
    directory: str,
    steps_made: int,
) -> Plan:
    """Extend a stop plan with the snapshot to persist and the node that writes each rank's files.

    If no complete snapshot is available, only the plan's reason changes, to explain why.

    Args:
        plan: The stop plan to extend.
        state: The snapshot to persist.
        inventories: The inventories that the vaults have reported.
        node_by_rank: The preferred writer for each rank.
        silent: The nodes that have not reported their inventories.
        directory: The checkpoint directory, for the plan's reason.
        steps_made: The number of steps that the run has completed.
    """
    if not state.step:
        if silent:
            problem = f"{format_names(silent)} did not report the available snapshots in time"
        else:
            problem = "no snapshot is complete for all ranks"
        reason = (
            f"{plan.reason}; cannot write a checkpoint to {directory} after {pluralize(steps_made, 'step')}: {problem}"
        )
        return replace(plan, reason=reason)

    key = SnapshotKey(state.step, state.from_origin)
    writers = choose_writers(inventories, key, node_by_rank)
    incomplete_ranks = [str(rank) for rank, node in writers.items() if node is None]
    if incomplete_ranks:
        problem = f"no host has all parts of rank {format_names(incomplete_ranks)}"
        return replace(plan, reason=f"{plan.reason}; the state of step {key.step} is not written: {problem}")

    progress = f" (training reached step {steps_made})" if steps_made > key.step else ""
    sharing = choose_shared_part_writers(inventories, key, writers)
    return replace(
        plan,
        reason=f"{plan.reason}; the state of step {key.step}{progress}{_WILL_BE_WRITTEN}{directory}",
        recovery_step=key.step,
        recovery_origin=key.origin,
        trust=state.trust,
        writers={str(rank): node for rank, node in writers.items() if node is not None},
        sharing=tuple(sharing),
        shared_by=writer_hints(sharing),
    )


def choose_shared_part_writers(
    inventories: Iterable[SnapshotInventory], key: SnapshotKey, ranks: Iterable[int]
) -> dict[int, int]:
    """Map each rank that need not write its shared part to the lower rank that writes an identical part.

    A rank is considered only if all vaults agree on its shared part.
    """
    parts: dict[int, set[StatePart]] = {}
    for inventory in inventories:
        for copy in inventory.copies:
            if (copy.step, copy.origin) == key:
                parts.setdefault(copy.rank, set()).add(copy.shared)
    agreed_parts = {rank: parts[rank].pop() for rank in parts.keys() & ranks if len(parts[rank]) == 1}
    return shared_part_writers(agreed_parts)


def choose_writers(
    inventories: Collection[SnapshotInventory], key: SnapshotKey, node_by_rank: Mapping[int, str]
) -> dict[int, str | None]:
    """Choose a node to write each rank's checkpoint files.

    Args:
        inventories: The inventories that the vaults have reported.
        key: The snapshot to persist.
        node_by_rank: The preferred writer for each rank.

    Returns:
        For each rank, a node that has all its parts in memory or in files, or None if there is no such node.
    """
    holders: dict[int, set[str]] = {}
    holders_of_all: set[str] = set()
    for inventory in inventories:
        # A part may be stored with another copy in the same vault.
        copies = [copy for copy in inventory.copies if (copy.step, copy.origin) == key]
        is_split = any(len(copy.has) < len(PART_NAMES) for copy in copies)
        if is_split:
            in_memory = {part for c in inventory.copies if c.place == "memory" for part in c.stored_parts()}
        else:
            in_memory = set()
        for copy in copies:
            if copy.place == "durable" or not is_split or all(part in in_memory for _, part in copy.parts()):
                if copy.for_all:
                    holders_of_all.add(inventory.node_id)
                else:
                    holders.setdefault(copy.rank, set()).add(inventory.node_id)

    writers: dict[int, str | None] = {}
    for rank, preferred in node_by_rank.items():
        if preferred in holders_of_all or preferred in holders.get(rank, ()):
            writers[rank] = preferred
        else:
            writers[rank] = min(holders.get(rank, holders_of_all), default=None)
    return writers


def describe_lost_progress(steps_made: int, names: OptionNames) -> str:
    """Return a clause for a stop plan's reason, warning that the completed steps are not saved."""
    if not steps_made:
        return ""
    return (
        f"; the {pluralize(steps_made, 'completed step is', 'completed steps are')} lost, unless the program saved"
        f" its own checkpoint; to keep the progress of future runs, set {names.checkpoints} to a directory that all"
        " hosts share"
    )


# -- after the stop plan ----------------------------------------------------------------------------------------------


def final_checkpoint_plan(view: StoreView) -> Plan | None:
    """Return the plan that may name checkpoint writers: ``Finished.files`` if the run finished, else the newest."""
    if view.finished is not None:
        return view.finished.files
    return view.newest_plan()


def has_stopped_itself(view: StoreView) -> bool:
    """Return whether the program has exited with code 0 before its last step, so that the next job must resume it."""
    files = view.finished.files if view.finished is not None else None
    return files is not None and any(plan.has_stopped_itself for plan in (files, *files.parts))


def pending_writers(view: StoreView, newest: Plan) -> tuple[str, ...]:
    """Return the live nodes that have not yet reported whether they wrote their files."""
    if view.get(SaveSummary) is not None:
        return ()
    saved = view.by_node(SaveResult, newest.generation)
    live = {m.node_id for m in view.live_members()}
    return tuple(sorted({n for n in newest.writers.values() if n in live and n not in saved}))


def summarize_saves(view: StoreView, newest: Plan) -> SaveSummary:
    """Summarize the results of the plan's writers, as far as the view has them."""
    saved = view.by_node(SaveResult, newest.generation)
    writers = sorted({*newest.writers.values()})
    problems = [f"{n}: {saved[n].problem}" for n in writers if n in saved and saved[n].problem]
    return SaveSummary(
        problems=tuple(problems[:_MAX_PROBLEMS]),
        unfinished=format_names([n for n in writers if n not in saved]),
        has_written=any(not result.problem for result in saved.values()),
    )


def with_checkpoint_result(view: StoreView, newest: Plan, reason: str) -> str:
    """Complete the reason for a run's end, which announces the final checkpoint, with the result of that write."""
    summary = view.get(SaveSummary) or summarize_saves(view, newest)
    verb = " was to be written to " if summary.problems or summary.unfinished else " has been written to "
    refusal = "" if newest.refusal is None else f"; {newest.refusal}"
    return reason.replace(_WILL_BE_WRITTEN, verb) + describe_checkpoint_result(view, newest) + refusal


def describe_checkpoint_result(view: StoreView, newest: Plan) -> str:
    """Return a clause for the agent's exit message that says whether the final checkpoint was written."""
    if not newest.writers:
        return ""
    summary = view.get(SaveSummary) or summarize_saves(view, newest)
    problems = summary.problems
    unfinished = summary.unfinished
    writers = sorted({*newest.writers.values()})
    config = view.config
    is_local = view.get(LocalDirectory) is not None
    if not problems and not unfinished:
        text = "; all files are written"
        if is_local:
            text += f" on {format_names(writers)} (not all hosts share the directory)"
        if newest.exit_code == ExitCode.SUCCEEDED or newest.refusal is not None:
            return text
        text += f", and the next run with this {view.option_names.run_id} continues from them"
        if config and not newest.parts:
            nodes = len(newest.writers) // config.local_world_size
            if nodes < config.min_nodes:
                text += f" if it has --nnodes={nodes}"
                if not newest.reshard_refused:
                    text += " or can reshard the state"
        if is_local:
            order = "with the same node ranks" if newest.parts else "in any order"
            text += f"; that run needs these hosts, {order}, or a directory into which their files were copied"
        return text

    if newest.parts or (config is not None and config.is_large):  # the inventories may not cover all ranks' files
        resume_point = "from the newest complete checkpoint, if there is one"
    elif older_step := _newest_checkpoint_step(view, newest):
        resume_point = f"from the checkpoint of step {older_step}"
    else:
        resume_point = "from the program's own checkpoint, if it has one"
        if summary.has_written:  # see ``local_files``
            after_copying = "only after the missing files are copied into the checkpoint directory of one of its hosts"
            if is_local:
                resume_point = after_copying
    verb = "continues" if newest.refusal is None else "could continue"
    if problems:
        details = "; ".join(problems)
        return f"; some checkpoint files are missing ({details}), so the next run {verb} {resume_point}"
    problem = f"{unfinished} had not finished writing when this agent ended"
    if config is not None and config.is_large and view.get(SaveSummary) is None:  # the view may lack the results
        problem = "not all nodes had finished writing when this agent ended"
    return f"; {problem}; without these checkpoint files the next run {verb} {resume_point}"


def _newest_checkpoint_step(view: StoreView, newest: Plan) -> int:
    """Return the newest step for which the inventories list checkpoint files of all ranks, or 0 if there is none."""
    default_world_size = len(newest.active)
    if view.config is not None:
        default_world_size *= view.config.local_world_size

    persisted_ranks: dict[tuple[SnapshotKey, int], set[int]] = {}
    for _, inventory in view.scan(SnapshotInventory):
        for copy in inventory.copies:
            if copy.place != "durable":
                continue
            world_size = copy.world_size or default_world_size
            ranks = persisted_ranks.setdefault((copy.key, world_size), set())
            if len(ranks) >= world_size:
                continue
            if copy.for_all:
                ranks.update(range(world_size))
            else:
                ranks.add(copy.rank)

    complete_steps = (key.step for (key, world_size), ranks in persisted_ranks.items() if len(ranks) == world_size)
    return max(complete_steps, default=0)
