"""The engine of an unchanged program in quorum mode. ``lmres.quorum`` reaches the program only through this class."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from dataclasses import replace
from types import FrameType
from typing import Protocol

import torch

from lmres.adapters.bootstrap.assemble import build
from lmres.adapters.bootstrap.crash import end_worker
from lmres.adapters.bootstrap.protect import open_vault
from lmres.adapters.program.engine import Arguments
from lmres.adapters.replica.boundary import DonorState, StepBoundary
from lmres.adapters.replica.checks import TimedPlayer
from lmres.adapters.replica.manager_snapshots import RARELY
from lmres.adapters.replica.newcomer import Donors, Newcomer
from lmres.adapters.replica.own_variables import OwnVariables, VariableStore
from lmres.adapters.resume.resumer import Resumer
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.runtime.steps import StepCounter
from lmres.adapters.snapshots.captured import Captured
from lmres.adapters.snapshots.own_checkpoint import step_of_optimizers
from lmres.adapters.variables.scopes import is_program, module_of
from lmres.errors import LmresError, StateError
from lmres.gemini.client.mapped import Restored
from lmres.gemini.client.worker import NoVault, WorkerVault
from lmres.gemini.protocol.pace import FIRST_OF_REPLICA
from lmres.link.settings import ResumeSettings

WITHOUT_VAULT = ResumeSettings(
    vault="",
    run_id="",
    generation=1,
    resume="auto",
    resume_step=0,
    interval_steps=1 << 40,
    overhead_budget=0.01,
    topology="",
)
"""For a program whose snapshots are not kept."""


class StepFollower(Protocol):
    """Is called between the program's steps, also if its protection is off."""

    def at_boundary(self, step: int, boundary: StepBoundary) -> None:
        """Handle the boundary after so many steps."""

    def before_change(self, optimizer: torch.optim.Optimizer | None) -> None:
        """Prepare for the step of an optimizer, or for another change of the parameters."""


class ReplicaEngine:
    """Follows the program of one rank. Create it before any code of the program runs.

    Args:
        settings: How snapshots are taken.
        vault: Keeps them.
        stored: The newest one there, which is used if no replica trains.
        report: Sends events to the agent.
        on_step: Gets each new step.
        fail: Ends the process, because the program can not get to the step of the others.

    Attributes:
        ours: Code within this context does not count as the program's.
        roots: The outermost modules that the program has called.
        optimizers: Those that have stepped.
    """

    def __init__(
        self,
        settings: ResumeSettings,
        vault: WorkerVault,
        stored: Restored | None,
        report: Reporter,
        *,
        on_step: Callable[[int], None],
        fail: Callable[[Exception], None],
    ) -> None:
        self._settings, self.stored, self.report, self._on_step, self._fail = settings, stored, report, on_step, fail
        # A state is given at the head of the loop, also if the program could start its loop at a step by itself.
        self._parts = build(replace(settings, resume="auto"), vault, None, report, self._stepped, on_failure=fail)
        self._parts.end.has_vault = not isinstance(vault, NoVault)
        self._parts.proof.judge_alone()
        self._engine = engine = self._parts.engine
        self.ours, self.roots, self.optimizers = engine.ours, engine.objects.roots, engine.objects.optimizers
        self._variables: OwnVariables | None = None

    @classmethod
    def attach(
        cls, encoded: str | None, rank: int, adapter: str | None, session: WorkerSession, counter: StepCounter
    ) -> ReplicaEngine:
        """Return the engine of a worker that an agent has started.

        Args:
            encoded: Its ``ResumeSettings``, None if no snapshots are kept.
            rank: Its place within its replica.
            adapter: The user's own one for a framework.
            session: Its link to the agent.
            counter: Shows its steps to the agent.
        """

        def fail(error: Exception) -> None:
            end_worker(session, f"lmres.errors.{type(error).__name__}", str(error))

        report = Reporter(session)
        settings, vault, stored = _open_vault(encoded, rank, session, report)
        counter.follow(0)
        engine = cls(replace(settings, adapter=adapter), vault, stored, report, on_step=counter.reached, fail=fail)
        session.protect_with(engine._parts)
        return engine

    def _stepped(self, step: int) -> None:
        engine = self._engine
        if step == 1 and not engine.resume_step:  # no replica had a state: the agent reports the lost steps
            has_loaded = self._parts.saves.before_load is not None
            with engine.ours:
                made = step_of_optimizers(engine.objects, engine.objects.roots) if has_loaded else None
            self.report.began((made or 1) - 1, loaded=has_loaded and made != 1)
        self._on_step(step)

    # -- the program ---------------------------------------------------------------------------------------------------

    @property
    def steps(self) -> int:
        """The number of optimizer steps, 0 until the program trains."""
        return self._engine.steps if self._engine.phase == "live" else 0

    @property
    def has_stepped(self) -> bool:
        """Whether an optimizer has stepped in this process."""
        return self._engine.attempts > 0

    @property
    def is_protected(self) -> bool:
        """Whether snapshots can be taken."""
        return self._engine.is_protected

    def call_site(self) -> str:
        """Return the calls from the program's own code to here, without those of lmres."""
        stack = [each for each in traceback.walk_stack(None) if not module_of(each[0]).startswith("lmres.")]
        while stack and not is_program(stack[-1][0].f_code.co_filename):
            stack.pop()
        return " > ".join(f"{frame.f_code.co_name}:{line}" for frame, line in reversed(stack))

    def follow_with(self, follower: StepFollower) -> None:
        """Call this object between the steps from now on."""
        self._follower = follower
        self._engine.follow_with(self)

    def at_boundary(self, step: int, frame: FrameType, arguments: Arguments | None) -> None:
        if self._variables is not None and self.is_protected:
            self._variables.at_boundary(step, frame)
        self._follower.at_boundary(step, StepBoundary(self._parts, frame, arguments))

    def before_change(self, optimizer: torch.optim.Optimizer | None) -> None:
        self._follower.before_change(optimizer)

    # -- its snapshots -------------------------------------------------------------------------------------------------

    def add_state(self, name: str, owner: object) -> None:
        """Add an object with ``state_dict`` and ``load_state_dict`` to the snapshots."""
        self._parts.checkpointer.states[name] = owner

    def keep_variables(
        self, store: VariableStore, in_thread: Callable[[Callable[[], None], str], None], rank: int, ranks: int
    ) -> None:
        """Keep the variables that only this rank changes. ``OwnVariables`` explains the arguments."""
        self._variables = OwnVariables(self._engine, self._parts.contents, store, in_thread, rank, ranks)
        self._variables.follow(self._parts.saves)

    def end_protection(self, reason: str) -> None:
        """Take no more snapshots, and report why."""
        if self.is_protected:
            self._engine.give_up(reason)

    @property
    def saved_step(self) -> int:
        """The step of the newest snapshot in the vault, -1 without one."""
        return self._parts.checkpointer.saved_step if self.is_protected else -1

    @property
    def snapshot_interval(self) -> int | None:
        """The number of steps between two snapshots, None if none are taken."""
        return self._parts.checkpointer.interval if self.is_protected else None

    def withdraw_snapshots(self, after: int) -> None:
        """Let no later process restore a snapshot of a step after this one."""
        if self.is_protected:
            self._parts.checkpointer.before_step(range(after + 1, self._engine.steps + 1))

    def start_replays(self, every: int, tell: Callable[..., None]) -> TimedPlayer:
        """Replay a part of the model after each so many steps. ``tell`` gets the fields of a ``Replayed``."""
        player = TimedPlayer(every, learns=False, tell=tell, covered=self.report.replays)
        self._parts.checkpointer.replays.use(player)
        return player

    # -- to the step of the others -------------------------------------------------------------------------------------

    def begin_together(self, donors: Donors, received: DonorState | None) -> None:
        """Continue from the state that another replica has stored, or else from the one here, if there is one."""
        stored, parts = self.stored, self._parts
        state = received.as_restored() if received is not None else stored
        if received is not None and Captured(received.as_restored()).has_graph:
            self.catch_up(donors, received)
        elif state is not None:  # as after a restart
            self._engine.aim_at(state.step)
            resume = "auto" if Captured(state).route.running else self._settings.resume
            parts.resumer = Resumer(
                *(self._engine, parts.contents, parts.saves, parts.proof, parts.hashes),
                replace(self._settings, resume=resume, distrusts_log=True),
                state,
                self.report,
                on_arrival=parts.checkpointer.reserve_like,
                fail=self._fail,
            )
            self._engine.lead_with(parts.resumer)
        self.stored = None

    def catch_up(self, donors: Donors, received: DonorState | None = None) -> None:
        """Bring the program to the step of replicas that have begun without it, or to that of ``received``."""
        stored, self.stored = self.stored, None
        self._parts.resumer = Newcomer(
            self._parts,
            donors,
            self.report,
            stored=stored,
            received=received,
            fail=self._fail,
            variables=self._variables,
        )
        self._engine.lead_with(self._parts.resumer)

    def require_even(self, problem: str) -> None:
        """Fail with this text if the program is catching up, and has another number of batches than its donor."""
        if isinstance(self._parts.resumer, Newcomer):
            self._parts.resumer.require_even(problem)


def _open_vault(
    encoded: str | None, rank: int, session: WorkerSession, report: Reporter
) -> tuple[ResumeSettings, WorkerVault, Restored | None]:
    """Return the settings, the vault, and the newest snapshot there. Ends this process if that is damaged."""
    if encoded is not None:
        settings = ResumeSettings.decode(encoded)
        try:
            vault, stored = open_vault(settings, rank, report)
            settings = replace(
                settings,
                exact_only=False,  # no replica trains the batches of one that is away
                steps_made=0,
                overhead_budget=settings.overhead_budget / RARELY,
                first_interval_steps=FIRST_OF_REPLICA,
            )
            return settings, vault, stored
        except StateError as error:  # the next plan uses an older state
            end_worker(session, "lmres.errors.StateError", str(error))
        except LmresError as error:
            report.off(str(error))
    return WITHOUT_VAULT, NoVault(), None
