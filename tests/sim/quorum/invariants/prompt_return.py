"""A replica that is ready to join returns at the next possible step, or with local steps at the next synchronization.

It first needs a few steps to fetch the program's variables. A fault, or another change of the members, restarts the
count.
"""

from lmres.rendezvous.protocol.records import EpochMember
from tests.sim.oracle import Oracle
from tests.sim.quorum.oracle import QuorumInvariant
from tests.sim.quorum.replicas import Replica

STEPS_PER_REQUEST = 2


class PromptReturn(QuorumInvariant):
    def __init__(self, oracle: Oracle) -> None:
        super().__init__(oracle)
        self._waits: dict[Replica, tuple[tuple[EpochMember, ...], int, int]] = {}
        """For each replica, the members with which it waits, the last step of that wait, and when it must be over."""

    def steps_without(self, replica: Replica) -> None:
        program = self.world.program
        members, last_step, due_step = self._waits.get(replica, ((), 0, 0))
        if members != program.epoch_members or last_step != program.step - 1:
            caught_up = program.step + STEPS_PER_REQUEST * (replica.variable_requests + 1)
            due_step = caught_up + -caught_up % self.world.quorum.sync_every
        self._waits[replica] = program.epoch_members, program.step, due_step
        if program.step > due_step:
            self.fail(f"{replica.life} could have returned after step {due_step}, but the others go on without it")
