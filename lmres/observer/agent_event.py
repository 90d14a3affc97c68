"""The record of an agent's event, from which ``events`` reconstructs incidents."""

from dataclasses import dataclass

from lmres.observer.incidents import NodePhases, Observation
from lmres.rendezvous.protocol.plan import Plan
from lmres.scout.hangs.report import WorkerObservation


@dataclass(frozen=True, slots=True, kw_only=True)
class PlanPart:
    """A worker group that a plan affects.

    Attributes:
        replica: The replica group, or None in restart mode.
        from_generation: The generation of the group that the plan ends.
    """

    replica: int | None = None
    from_generation: int
    slots: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class AgentEvent:
    """An agent's event, reduced to the fields that are needed to reconstruct incidents.

    Attributes:
        event: The name of the event.
        time: The Unix time on the run's reference clock, so that the events of all hosts can be ordered.
        sights: What the workers were doing when the fault was reported, as ``(node id, observation)`` pairs.
        phases: The report of a ``recovery_completed`` event.
        degraded: The lowered resume level of a ``resume_degraded`` event, without phase durations.
        output: The last lines that rank 0 printed.
        replica: In quorum mode, the replica group that the event concerns.
        run_token: In quorum mode, distinguishes runs that share a run id.
        parts: The worker groups that ``plan`` affects.
        is_of_own_run: Whether the plan's replica was a separate run, with its own generations.
    """

    event: str
    time: float
    run_id: str
    node_id: str
    generation: int
    fault: Observation | None = None
    sights: tuple[tuple[str, WorkerObservation], ...] = ()
    plan: Plan | None = None
    phases: NodePhases | None = None
    degraded: NodePhases | None = None
    output: tuple[str, ...] = ()
    replica: int | None = None
    run_token: str = ""
    parts: tuple[PlanPart, ...] = ()
    is_of_own_run: bool = False

    @property
    def is_relevant(self) -> bool:
        return self.event == "run_finished" or any((self.fault, self.plan, self.phases, self.degraded, self.output))
