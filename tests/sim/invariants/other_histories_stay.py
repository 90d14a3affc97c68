"""No complete step in files is removed by another history than its own, and none that is set aside."""

from lmres.gemini.protocol.inventory import SnapshotKey
from tests.sim.oracle import Invariant


class OtherHistoriesStay(Invariant):
    def removes(self, key: SnapshotKey, origin: int) -> None:
        states = self.world.states
        if len(states.files[key]) < states.sizes[key.origin]:
            return
        if key in states.aside:
            self.fail(f"{key} is removed, though it is set aside")
        if states.histories[key.origin] != states.histories[origin]:
            self.fail(f"{key} is removed by generation {origin}, which does not descend from the same start")
