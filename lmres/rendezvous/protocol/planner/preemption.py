"""What happens when nodes are told to end, and how long each part may take.

A scheduler that stops a job sends a signal to every agent within a second or two. It kills the remaining processes
after a grace period (often 30 s). By then the newest state must be in files, because the memory of the hosts is lost:

    signal ─▶ gather ─▶ pause ─▶ tell ─▶ last plan ─▶ write ─▶ end
              │         │        │       │            └ each vault writes the state of its ranks (``Saved``)
              │         │        │       └ ``stop``, with the step and its writers; workers are stopped
              │         │        └ vaults report what they hold; the newest state that all ranks have is chosen
              │         └ all ranks pause at one captured step (``pausing``)
              └ was the whole job told to end, or can a standby take over?

Each part ends as soon as it is done, or when its share of the grace period is over. The next part then uses what there
is: if the workers did not pause, the newest captured step is written.

In a container the store ends with the agent that started it. No standby can help then: if that agent must end, it asks
the whole run to stop (``StopRequest``). The same parts follow, and the exit code asks for a new start of the job.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, get_args

from lmres.errors import ExitCode
from lmres.gemini.protocol.inventory import PART_NAMES, Holdings, Key, StatePart, named_writers, sharing_ranks
from lmres.rendezvous.protocol.plan import Plan, some_names
from lmres.rendezvous.protocol.planner.resume import Checkpointing, Resume
from lmres.rendezvous.protocol.records import Saved
from lmres.rendezvous.protocol.view import View
from lmres.system.words import counted

Phase = Literal["gather", "pause", "tell", "over"]
"""The latest part of leaving that there is still time for."""

GATHER_MS = 2_500
"""The agents of one job get the signal within a second or two of each other."""
PAUSE_SHARE = 0.4
TELL_SHARE = 0.6
WRITE_SHARE = 0.9
"""When each part is over, as a share of the grace. The rest is for the agent's own end."""
ASK_SHARE = 0.05
"""The least time for the vaults' reports, if an outage of the store has used up all the time before writing."""
UNHURRIED_MS = 600_000
"""The time limit if no kill follows soon: after the operator's stop, and after a warning signal."""
LAST_TO_END_MS = 30_000
"""How long an agent whose store ends with it waits for the others to leave a run that is over."""
WARNINGS = frozenset({"SIGUSR1"})
"""Signals that a scheduler sends some time before the final one (``sbatch --signal``)."""
SAME_SIGNAL_MS = 1_000
"""Launchers may forward a signal that the agent already got. A second one this soon after the first counts as the
same."""
_MAX_PROBLEMS = 32


# -- one agent's signals ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Notice:
    """A signal told this agent to end ``within_ms``, at ``at_ms`` of its own clock. ``is_warning``: the final one is
    yet to come."""

    reason: str
    at_ms: int
    within_ms: int
    is_warning: bool = False

    @property
    def end_ms(self) -> int:
        return self.at_ms + self.within_ms

    def is_over(self, now_ms: int) -> bool:
        """Return whether the agent must end now, even if its work is not done."""
        return now_ms - self.at_ms >= WRITE_SHARE * self.within_ms


def heard(before: Notice | None, signal: str, now_ms: int, grace_ms: int) -> Notice | None:
    """Return the notice that counts after this signal, or None if the agent must end at once."""
    is_warning = signal in WARNINGS
    within_ms = UNHURRIED_MS if is_warning else grace_ms
    notice = Notice(reason=f"{signal} received", at_ms=now_ms, within_ms=within_ms, is_warning=is_warning)
    if before is None:
        return notice
    if before.is_warning and not is_warning:
        return notice  # the final signal after the warning
    if is_warning or now_ms - before.at_ms < SAME_SIGNAL_MS:
        return before
    return None


# -- time -------------------------------------------------------------------------------------------------------------


def phase_of(waited_ms: int, within_ms: int) -> Phase:
    """Return the part of leaving that there is time for, ``waited_ms`` after a signal."""
    if waited_ms < min(GATHER_MS, PAUSE_SHARE / 2 * within_ms):
        return "gather"
    if waited_ms < PAUSE_SHARE * within_ms:
        return "pause"
    if waited_ms < TELL_SHARE * within_ms:
        return "tell"
    return "over"


def slow_write(write_s: float | None, leave_within_s: float) -> str:
    """Return a warning if a checkpoint that takes so long may not be complete after a signal, else ""."""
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
class Notices:
    """When this agent first read each node's notice, and when it first had to ask the vaults, on its own clock."""

    _read_ms: dict[tuple[str, int], int] = field(default_factory=dict)
    _asked_ms: dict[tuple[str, int], int] = field(default_factory=dict)

    def phase(self, view: View, newest: Plan | None, now_ms: int) -> Phase:
        """Return the latest phase that any notice has reached."""
        keys = []
        if newest is not None:
            for node_id in told_to_leave(view, newest):
                notice = view.leaving(node_id)
                if notice is not None:
                    keys.append((notice.incarnation, notice.within_ms))
            stop = view.stop_request()
            if stop is not None and stop.store_host:
                keys.append((stop.store_host, stop.within_ms))
        self._read_ms = {key: self._read_ms.get(key, now_ms) for key in keys}

        phases: list[Phase] = ["gather"]
        for key in keys:
            _, within_ms = key
            phase = phase_of(now_ms - self._read_ms[key], within_ms=within_ms)
            if phase in ("tell", "over"):
                requested_ms = self._asked_ms.setdefault(key, now_ms)
                if now_ms - requested_ms < ASK_SHARE * within_ms:
                    phase = "tell"
            phases.append(phase)
        return max(phases, key=get_args(Phase).index)


# -- nodes that leave -------------------------------------------------------------------------------------------------


def told_to_leave(view: View, newest: Plan) -> tuple[str, ...]:
    """Return the live active nodes that were told to end."""
    return tuple(n.node_id for n in newest.active if view.is_live(n.node_id, n.incarnation) and view.leaving(n.node_id))


def was_told_to_end(view: View) -> bool:
    """Return whether a scheduler stopped the job. The next job may then start before these agents have ended."""
    newest = view.newest_plan()
    stop = view.stop_request()
    if newest is None or newest.action != "stop":
        return False
    return any(view.leaving(n.node_id) for n in newest.active) or (stop is not None and bool(stop.store_host))


def was_stopped(view: View, exit_code: int | None) -> bool:
    """Return whether an operator or a scheduler has ended the run. It has the exit code of a failure even so."""
    newest = view.newest_plan()
    was_requested = view.stop_request() is not None or was_told_to_end(view)
    return was_requested and exit_code == ExitCode.TRAINING_FAILED and (newest is None or newest.cause is None)


@dataclass(frozen=True, slots=True)
class Shutdown:
    """Nodes leave and no standby can take over. ``whole``: the run ends with them. ``gathering``: this is not known
    yet. ``sets_aside``: the state goes to files even without a durable directory."""

    reason: str
    nodes: tuple[str, ...] = ()
    whole: bool = False
    gathering: bool = False
    exit_code: ExitCode = ExitCode.TRAINING_FAILED
    sets_aside: bool = False

    def keeps_state(self, kept: Checkpointing) -> bool:
        return kept.enabled and (kept.directory is not None or self.sets_aside or not self.whole)


def shutdown(view: View, newest: Plan, *, spare: int, phase: Phase, others_wait: bool) -> Shutdown | None:
    """Return which nodes leave, or None if none does or the ``spare`` standbys take over.

    ``others_wait``: nodes that were not told to end wait for a new standby.
    """
    stop = view.stop_request()
    if stop is not None and stop.store_host:
        if all(view.leaving(m.node_id) for m in view.live_members()):
            return Shutdown(f"the job was asked to terminate, and {stop.reason}", whole=True)
        if phase == "gather" and view.leaving(stop.store_host) is not None:
            return Shutdown(f"{stop.reason}; waiting to see whether the whole job is terminating", gathering=True)
        reason = f"{stop.reason}, so the job must be restarted"
        return Shutdown(reason, whole=True, exit_code=ExitCode.INFRASTRUCTURE_LOST)
    if stop is not None:
        return Shutdown(f"stopped by the operator: {stop.reason}", whole=True, sets_aside=not stop.discard)

    nodes = told_to_leave(view, newest)
    if not nodes:
        return None
    reasons = {notice.reason for notice in map(view.leaving, nodes) if notice is not None}
    details = f"{some_names(nodes)}: {', '.join(sorted(reasons))}"
    preempted = set(nodes)
    if phase == "gather" and any(m.node_id not in preempted for m in view.live_members()):
        return Shutdown(f"{details}; waiting to see whether the whole job is terminating", gathering=True)
    if len(nodes) <= spare:
        return None
    if all(n.node_id in preempted for n in newest.active if view.is_live(n.node_id, n.incarnation)):
        return Shutdown(f"the job was asked to terminate ({details})", nodes=nodes, whole=True)
    if not others_wait:
        return Shutdown(
            f"{details}; no standby is available and recovery.on_no_standby is fail", nodes=nodes, whole=True
        )
    return Shutdown(details, nodes=nodes)


# -- the last plan ----------------------------------------------------------------------------------------------------


def with_files(
    plan: Plan,
    state: Resume,
    held: tuple[Holdings, ...],
    *,
    homes: Mapping[int, str],
    silent: Sequence[str],
    directory: str,
    made: int,
) -> Plan:
    """Return the stop plan with the state to write to files.

    ``homes``: rank to node. ``silent``: nodes that have not reported what they hold. ``made``: steps completed so far.
    """
    if not state.step:
        if silent:
            problem = f"{some_names(silent)} did not report the available snapshots in time"
        else:
            problem = "no snapshot is complete for all ranks"
        reason = f"{plan.reason}; cannot write a checkpoint to {directory} after {counted(made, 'step')}: {problem}"
        return replace(plan, reason=reason)

    key = Key(state.step, state.from_origin)
    writers = writers_of(held, key, homes)
    incomplete_ranks = [str(rank) for rank, node in writers.items() if node is None]
    if incomplete_ranks:
        problem = f"no host has all parts of rank {some_names(incomplete_ranks)}"
        return replace(plan, reason=f"{plan.reason}; the state of step {key.step} is not written: {problem}")

    progress = f" (training reached step {made})" if made > key.step else ""
    sharing = sharing_of(held, key, writers)
    return replace(
        plan,
        reason=f"{plan.reason}; the state of step {key.step}{progress} will be written to {directory}",
        recovery_step=key.step,
        recovery_origin=key.origin,
        trust=state.trust,
        writers={str(rank): node for rank, node in writers.items() if node is not None},
        sharing=tuple(sharing),
        shared_by=named_writers(sharing),
    )


def sharing_of(held: Iterable[Holdings], key: Key, ranks: Iterable[int]) -> dict[int, int]:
    """Return the ``sharing_ranks`` among those of these ranks whose shared part all vaults report alike."""
    parts: dict[int, set[StatePart]] = {}
    for inventory in held:
        for copy in inventory.copies:
            if (copy.step, copy.origin) == key:
                parts.setdefault(copy.rank, set()).add(copy.shared)
    agreed_parts = {rank: parts[rank].pop() for rank in parts.keys() & ranks if len(parts[rank]) == 1}
    return sharing_ranks(agreed_parts)


def writers_of(held: Collection[Holdings], key: Key, homes: Mapping[int, str]) -> dict[int, str | None]:
    """Return for each rank a node that has its complete state in memory or in files, None if there is none.

    ``homes``: rank to the node that is preferred.
    """
    holders: dict[int, set[str]] = {}
    holders_of_all: set[str] = set()
    for inventory in held:
        # A part may be stored with another copy in the same vault.
        copies = [copy for copy in inventory.copies if (copy.step, copy.origin) == key]
        is_split = any(len(copy.has) < len(PART_NAMES) for copy in copies)
        if is_split:
            in_memory = {part for c in inventory.copies if c.place == "memory" for part in c.held()}
        else:
            in_memory = set()
        for copy in copies:
            if copy.place == "durable" or not is_split or all(part in in_memory for _, part in copy.parts()):
                if copy.for_all:
                    holders_of_all.add(inventory.node_id)
                else:
                    holders.setdefault(copy.rank, set()).add(inventory.node_id)

    writers: dict[int, str | None] = {}
    for rank, preferred in homes.items():
        if preferred in holders_of_all or preferred in holders.get(rank, ()):
            writers[rank] = preferred
        else:
            writers[rank] = min(holders.get(rank, holders_of_all), default=None)
    return writers


def loss_notice(made: int) -> str:
    """Return the end of the reason for a stop that writes no files."""
    if not made:
        return ""
    return (
        f"; the {counted(made, 'completed step is', 'completed steps are')} lost, unless the program saved its own"
        " checkpoint; to keep the progress of future runs, set checkpoint.durable.directory in the policy to a"
        " directory that all hosts share"
    )


# -- after the last plan ----------------------------------------------------------------------------------------------


def last_orders(view: View) -> Plan | None:
    """Return the plan that may have ``writers``: the newest one, or that of a run that has succeeded."""
    if view.finished is not None:
        return view.finished.files
    return view.newest_plan()


def unsaved(view: View, newest: Plan) -> tuple[str, ...]:
    """Return the live nodes that have not yet reported whether they wrote their files."""
    saved = view.by_node(Saved, newest.generation)
    live = {m.node_id for m in view.live_members()}
    return tuple(sorted({n for n in newest.writers.values() if n in live and n not in saved}))


def files_result(view: View, newest: Plan) -> str:
    """Return whether the last plan's files were written, as the end of the agents' last message."""
    if not newest.writers:
        return ""
    saved = view.by_node(Saved, newest.generation)
    writers = sorted({*newest.writers.values()})
    problems = [f"{n}: {saved[n].problem}" for n in writers if n in saved and saved[n].problem]
    unfinished = some_names([n for n in writers if n not in saved])
    config = view.config
    if not problems and not unfinished:
        if newest.exit_code == ExitCode.SUCCEEDED:
            return "; all files are written"
        text = "; all files are written, and the next run with this id (--id, --rdzv-id) continues from them"
        if config and not newest.parts:
            nodes = len(newest.writers) // config.local_world_size
            if nodes < config.min_nodes:
                text += f" if it has --nnodes={nodes}"
                if not newest.reshard_refused:
                    text += " or can reshard the state"
        return text

    if newest.parts or (config is not None and config.is_large):  # no vault may have read the files of all ranks
        resume_point = "from the newest complete checkpoint, if there is one"
    elif older_step := _newest_in_files(view, newest):
        resume_point = f"from the checkpoint of step {older_step}"
    else:
        resume_point = "from the program's own checkpoint, if it has one"
    if problems:
        details = "; ".join(problems[:_MAX_PROBLEMS])
        return f"; some checkpoint files are missing ({details}), so the next run continues {resume_point}"
    problem = f"{unfinished} had not finished writing when this agent ended"
    return f"; {problem}; without these checkpoint files the next run continues {resume_point}"


def _newest_in_files(view: View, newest: Plan) -> int:
    """Return the newest step of which every rank had a file when the last plan was made, 0 if there is none."""
    default_world_size = len(newest.active)
    if view.config is not None:
        default_world_size *= view.config.local_world_size

    persisted_ranks: dict[tuple[Key, int], set[int]] = {}
    for _, inventory in view.under(Holdings):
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
