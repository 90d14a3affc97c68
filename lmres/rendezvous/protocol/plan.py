"""The recovery plan: the one record that says what each node does in a generation.

A generation has exactly one plan, committed once with a compare-and-set. Generations count up by one. Slots are the
group ranks; they are stable, and a replacement inherits the slot of the node that it replaces.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal

from lmres.gemini.protocol.inventory import SuspectStepRange
from lmres.link.messages import NumericalFault
from lmres.scout.failures import RecordedFailureClass
from lmres.scout.hangs.localize import Suspect
from lmres.system.formatting import join_truncated

_CONTROL_CHARS = re.compile(r"[\x00-\x1f\x7f-\x9f]")

Action = Literal["start", "restart", "replace", "shrink", "stop"]


def sanitize_text(text: str) -> str:
    """Replace control characters, so that a program's text can not control the reader's terminal or forge log lines."""
    return _CONTROL_CHARS.sub(" ", text)


def format_names(names: Sequence[object]) -> str:
    """Return a list for a message. Of thousands of nodes it names only the first."""
    return join_truncated(names, 32) if names else ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExceptionInfo:
    type_name: str
    message: str
    last_lines: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Cause:
    """The first cause of a failure.

    - ``exit_status``: as in ``Popen.returncode``, negative for a signal. 0: a signal has interrupted the training.
    - ``step``: optimizer steps completed by that rank, None if not known.
    - ``least_step``: after a hang of workers with GPUs, the lowest step of their hosts. A host that is further has only
      queued its steps.
    - ``rank``: None if the cause is a whole node. ``node_id``: empty if no node is named.
    - ``detect_ms``: the time from the failure to its detection, as far as the witness knows.
    - ``suspects``: the ranks that ``detail`` names, where all ranks were compared.
    - ``on_way_back``: the worker had restored a captured state and had not yet completed a new step.
    - ``in_set_up``: the program has raised an exception or exited before its first forward.
    - ``after_loop``: it had left its training loop, and the state at that moment is captured.
    - ``output``: the last lines that it printed, if torchrun writes them to a file.
    - ``has_leaked``: its memory has grown with its steps until it was killed or got no more.
    - ``cold_start_ms``: how long the first workers of its node took until their first step or failure.
    - ``trouble``: for ``bad_numbers``, what was found. ``step`` is then the one at which it began.
    """

    failure_class: RecordedFailureClass
    node_id: str
    incarnation: str
    host: str
    detail: str
    rank: int | None = None
    local_rank: int | None = None
    pid: int | None = None
    exit_status: int | None = None
    exception: ExceptionInfo | None = None
    step: int | None = None
    least_step: int | None = None
    detect_ms: int | None = None
    suspects: tuple[Suspect, ...] = ()
    on_way_back: bool = False
    in_set_up: bool = False
    after_loop: bool = False
    output: tuple[str, ...] = ()
    has_leaked: bool = False
    cold_start_ms: int = 0
    trouble: NumericalFault | None = None

    def headline(self) -> str:
        """Return the rank or node and what happened to it, in one line."""
        if not self.node_id or self.suspects or self.trouble:  # the detail names them
            return sanitize_text(self.detail)

        if self.rank is not None:
            location = f"rank {self.rank} on {self.node_id}"
        else:
            location = f"node {self.node_id}"

        is_lmres_error = self.exception is not None and self.exception.type_name.startswith("lmres.errors.")
        if self.step is None or is_lmres_error:
            step_suffix = ""
        elif self.failure_class == "node_lost":  # it may have gone further
            step_suffix = f"; last seen at step {self.step}"
        else:
            step_suffix = f" after step {self.step}"
        return sanitize_text(f"{location} (host {self.host}): {self.detail}{step_suffix}")


@dataclass(frozen=True, slots=True, kw_only=True)
class ActiveNode:
    """The holder of a slot. In ``mode: quorum`` a slot may be empty, and has no names then."""

    slot: int
    node_id: str
    incarnation: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Quarantined:
    """A node that is out of use until it is readmitted. ``generation``: that of the plan that quarantined it.

    ``is_reserve``: only crashes and hangs speak against the node, so it still takes a slot that would stay empty.
    """

    node_id: str
    generation: int
    reason: str
    is_reserve: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Strike:
    """A process fault that counts against a node. ``at_run_ms``: the run's time in generations until then.

    ``is_hardware``: the fault is evidence of bad hardware, such as an uncorrectable ECC error.
    """

    node_id: str
    at_run_ms: int
    is_hardware: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class FailureStreak:
    """How often the same failure has come back at the same step, in consecutive generations.

    The count starts again when the run has made progress, that is when a plan restores a later step than the plan
    before. ``after_restore``: a restore may be the cause, because the program has had this failure only after one.
    ``is_late``: it has come after a new step, so the resume itself had ended.
    """

    signature: str = ""
    count: int = 0
    after_restore: bool = False
    is_late: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Fallback:
    """What a generation gives up so that the run can continue (``planner/fallback.py``).

    - ``reason``: why no captured state is restored. The program then starts by itself, from its own newest checkpoint
      if it loads one. Empty: no state was given up.
    - ``begins_again``: nothing is restored although the run had made ``steps_made`` steps (0 if not known). Unlike
      ``Plan.steps_made``, this count is 0 in a plan that restores a state: it is the count of steps made again.
    - ``direct``: the loop could not be found, so the workers restore the state at the first training forward.
    - ``hands_off``: nothing is captured or watched in the workers, because that may be the cause of the failure.
    - ``failures``: how often the resume has failed in a row. After one failure, call sites are matched loosely.
    - ``own_failure``: the signature (``FailureStreak``) of the last failure for which no restore is to blame.
    """

    reason: str = ""
    begins_again: bool = False
    steps_made: int = 0
    direct: bool = False
    hands_off: bool = False
    failures: int = 0
    own_failure: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outage:
    """The failures of the network since the last progress (``planner/network.py``). ``lasted_ms``: the attempts and
    pauses since the first. ``pause_ms``: the plan's pause, if the outage is its reason. ``is_outside``: the last
    failure was of a server or a file system that the program uses."""

    failures: int
    lasted_ms: int = 0
    pause_ms: int = 0
    is_outside: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What every agent does in ``generation``.

    - ``charged``: nodes whose agents spend one of torch's restarts, because one of their workers was at fault.
    - ``dismissed``: node id to reason; these agents end with exit code 1.
    - ``exit_code``: set for ``stop``. ``cause``: set for ``stop`` after a failure, and for recoveries.
    - ``recovery_step``, ``recovery_origin``: the state that all ranks restore (0, 0: none), each slot from its
      ``recovery_source``.
    - ``recovery_topology``: the shape of the group that has captured this state, if this plan's is another.
    - ``reshard_refused``: the workers of this run have reported that their state fits only its own number of ranks.
      ``growth_refused``: they have done so in a group that had grown. Fewer ranks may still work.
    - ``origin``: marks the states that are captured from now on. It rises with each generation. It is higher if states
      of an earlier run with this id were found, so that the two can never be confused.
    - ``doubts``: states that neither this plan nor a later one may restore, though files of them may still exist.
    - ``steps_made``: the steps that the run had completed before this plan, 0 if not known.
    - ``set_aside``: a state (step, origin) that every vault writes to files, because it would be lost otherwise.
    - ``is_new_job``: the state to restore is from an earlier job, and this one has not made a step yet.
    - ``rehearsal``: nothing has failed; the workers restart to test the resume.
    - ``newcomers``: nothing has failed; the workers restart because the group grows by these nodes.
    - ``pause_ms``: how long the nodes wait before they start workers. ``checks_hosts``: they check each other first.
    - ``crawls``: the failures in a row that each came only a step or two after the one before.
    - ``run_failures``: the failures of the run so far, within ``run_ms``. The interval of snapshots follows them.
    - ``restarts_without_state``: how many restarts have counted against that limit of ``RunConfig``.
    - ``has_stopped_itself``: the program has ended well before its last step, and the next job continues it.
    - ``rollback``: nothing has failed; the operator has asked for ``recovery_step``.
    - ``skipped``: the first and the last step of each stretch whose updates are left out, from all plans and jobs.
    - ``troubles``: the recent bad numbers for which the run has gone back (``planner/numerical_faults.py``).
    - ``time``: what the clock of the committing agent showed (Unix seconds). It is only for display.
    - ``is_finished``: a job has ended well at ``recovery_step``. With ``writers``, the files get a mark that says so.
    - ``writers``: with ``stop``, rank to the node that writes the state of ``recovery_step`` to files before it ends.
    - ``sharing``: those of these ranks whose shared part is in the files of another rank. ``shared_by``: that rank for
      each of them, if readers need to be told (``inventory.writer_hints``).
    - ``holders``: slot to the other nodes whose reports and vaults its node needs for the restore. If
      the state is of another number of ranks: slot of the old group to the nodes that have its snapshots.

    In ``mode: quorum`` a plan concerns only some groups (``groups.py``):

    - ``parts``: a plan for each of them, in which slots and ranks count from 0. It has the ``group``, the number of its
      ``starts`` so far, and as ``from_generation`` the last plan that concerned it.
    - ``generations``: for each group of the run, the newest plan that concerns it.
    """

    generation: int
    from_generation: int
    action: Action
    active: tuple[ActiveNode, ...]
    reason: str
    plan_id: str = ""
    failure_class: RecordedFailureClass = "none"
    standby: tuple[str, ...] = ()
    quarantined: tuple[Quarantined, ...] = ()
    recovery_step: int = 0
    recovery_origin: int = 0
    recovery_source: dict[str, str] = field(default_factory=dict)
    trust: str = "none"
    verdict: Literal["attributed", "inconclusive"] = "attributed"
    cause: Cause | None = None
    charged: tuple[str, ...] = ()
    dismissed: dict[str, str] = field(default_factory=dict)
    strikes: tuple[Strike, ...] = ()
    streak: FailureStreak = FailureStreak()
    run_ms: int = 0
    origin: int = 0
    exit_code: int | None = None
    doubts: tuple[SuspectStepRange, ...] = ()
    fallback: Fallback = Fallback()
    steps_made: int = 0
    set_aside: tuple[int, int] | None = None
    is_new_job: bool = False
    rehearsal: bool = False
    rollback: bool | None = None
    is_finished: bool | None = None
    writers: dict[str, str] = field(default_factory=dict)
    sharing: tuple[int, ...] = ()
    shared_by: tuple[int, ...] = ()
    holders: dict[str, tuple[str, ...]] = field(default_factory=dict)
    parts: tuple[Plan, ...] = ()
    generations: tuple[int, ...] = ()
    group: int | None = None
    starts: int | None = None
    recovery_topology: str | None = None
    reshard_refused: bool | None = None
    growth_refused: bool | None = None
    newcomers: tuple[str, ...] = ()
    outage: Outage | None = None
    pause_ms: int = 0
    checks_hosts: bool | None = None
    crawls: int | None = None
    run_failures: int | None = None
    restarts_without_state: int | None = None
    has_stopped_itself: bool | None = None
    skipped: tuple[tuple[int, int], ...] = ()
    troubles: tuple[NumericalFault, ...] = ()
    time: float | None = None

    def __post_init__(self) -> None:
        slots = [node.slot for node in self.active]
        if not slots:
            raise ValueError(f"plan {self.generation}: has no active node")
        if slots != list(range(len(slots))):
            raise ValueError(f"plan {self.generation}: slots must be 0 to {len(slots) - 1} in order, found {slots}")

        node_ids = [node.node_id for node in self.active if node.node_id]
        if len(set(node_ids)) != len(node_ids):
            raise ValueError(f"plan {self.generation}: a node holds two slots")
        if self.generation != self.from_generation + 1 and self.group is None:
            raise ValueError(f"plan {self.generation}: must follow generation {self.generation - 1}")

        group_count = len(self.generations)
        total_sizes = {len(part.active) * group_count for part in self.parts if part.generation == self.generation}
        groups_exist = all(part.group in range(group_count) for part in self.parts)
        parts_match = total_sizes == {len(slots)} and groups_exist
        if (self.parts or self.generations) and not parts_match:
            raise ValueError(
                f"plan {self.generation}: its parts do not match the number and size of its replica groups"
            )

    @property
    def first_slot(self) -> int:
        """The number that slot 0 of this plan has in the whole run."""
        return (self.group or 0) * len(self.active)

    @property
    def repeats_abandoned_steps(self) -> bool:
        """Whether steps after the restored one were made before, in a way that the run has gone back from."""
        restored = (self.recovery_step, self.recovery_origin)
        return self.recovery_step > 0 and any(restored <= (suspect.step, suspect.origin) for suspect in self.doubts)

    def slot_of(self, node_id: str, incarnation: str) -> int | None:
        for node in self.active:
            if node.node_id == node_id and node.incarnation == incarnation:
                return node.slot
        return None

    def active_map(self) -> dict[str, str]:
        return {str(node.slot): node.node_id for node in self.active if node.node_id}
