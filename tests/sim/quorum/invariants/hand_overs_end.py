"""A sender that stalls does not hold up another replica with the state for longer than a timeout."""

from tests.sim.program import STEP_MS
from tests.sim.quorum.oracle import QuorumInvariant
from tests.sim.quorum.replicas import STATE_MS, Replica

SLACK = 1.2


class HandOversEnd(QuorumInvariant):
    def waits_for(self, replica: Replica, sender: Replica) -> None:
        limit_ms = self.world.scenario.timeout_ms if sender.is_stopped else STATE_MS
        if sender.awaited_ms > limit_ms * SLACK + 4 * STEP_MS:
            self.fail(f"{replica.life} has waited {sender.awaited_ms} ms for the hand-over of {sender.life}")
