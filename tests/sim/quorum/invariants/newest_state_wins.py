"""The only replica that has the training state stays a member while it is alive.

No joining replica removes it for being silent, and it does not abandon a slow heal.
"""

from tests.sim.quorum.oracle import QuorumInvariant
from tests.sim.quorum.replicas import Replica


class NewestStateWins(QuorumInvariant):
    def found_silent(self, watcher: Replica, silent: Replica) -> None:
        if self.world.program.with_state() == [silent]:
            self.fail(f"{watcher.life} removes {silent.life}, and no other has the training state")

    def gives_up(self, sender: Replica) -> None:
        if self.world.program.with_state() == [sender]:
            self.fail(f"{sender.life} gives up its hand-over, and no other has the training state")
