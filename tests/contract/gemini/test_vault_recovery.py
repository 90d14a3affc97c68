"""Small but complete runs: captures, skipped captures, half-written slots, replaced vaults and dead hosts.

After each failure the group chooses a step and restores it. A safe state is never lost, and restored states are
complete.
"""

import contextlib
import os
import random
import signal
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

from lmres.errors import VaultAway
from lmres.gemini.client.worker import WorkerVault
from lmres.gemini.protocol.inventory import SnapshotInventory, SnapshotKey
from lmres.gemini.protocol.messages import Assignment, RestoreRequest
from lmres.gemini.protocol.restore import RestoreChoice, choose_restore_step, find_copies
from tests.contract.gemini.vault_kit import Node, capture, check_whole, wait_grant
from tests.support.waiting import BOUND_S, until

SIZE = 1 << 18
RANKS = 3
GENERATIONS = 8


class Story:
    """Three slots of one rank each, and a standby. Each slot's snapshots are copied to the next active host."""

    def __init__(self, folder: Path, stack: ExitStack, seed: int) -> None:
        self.folder = folder
        self.stack = stack
        self.rng = random.Random(seed)
        self.alike = bool(seed % 2)
        self.count = 0
        self.slots = [self.new_node() for _ in range(RANKS)]
        self.standby = self.new_node()
        self.key: SnapshotKey | None = None
        self.workers: list[WorkerVault] = []
        self.replaced: Node | None = None  # in this generation
        self.lost_at = -2  # the newest step that a lost vault may have held; -1 is the safe step before the first one

    def new_node(self) -> Node:
        self.count += 1
        node = Node(self.folder, f"n{self.count}")
        self.stack.callback(node.close)
        return node

    def begin(self, generation: int) -> None:
        self.generation, self.replaced = generation, None
        if self.key is not None:
            self.lost_at = self.key.step
        self.assign()
        self.workers = [node.connect(rank, generation) for rank, node in enumerate(self.slots)]
        for rank, worker in enumerate(self.workers):
            found = worker.await_restore(BOUND_S)
            if self.key is None:
                assert found is None
            else:
                assert found is not None
                assert SnapshotKey(found.step, found.origin) == self.key
                check_whole(found, rank, alike=self.alike)
            worker.reserve(shared_bytes=SIZE, own_bytes=4096)

    def assign(self) -> None:
        generation, coordinator = self.generation, self.slots[0].peer
        for rank, node in enumerate(self.slots):
            node.vault.assign(
                Assignment(
                    generation=generation,
                    ranks=(rank,),
                    world_size=RANKS,
                    topology="t",
                    safe=self.key,
                    peers=(self.slots[(rank + 1) % RANKS].peer,),
                    coordinator=coordinator if rank else None,
                    members=tuple(n.name for n in self.slots) if not rank else (),
                    late=node is self.replaced,
                )
            )
        self.standby.vault.assign(
            Assignment(
                generation=generation, ranks=(), world_size=RANKS, topology="t", safe=self.key, coordinator=coordinator
            )
        )

    def replace_vault(self, step: int) -> None:
        """Kill one vault and start another one, while the workers continue."""
        self.lost_at = step
        node = self.replaced = self.rng.choice([*self.slots, self.standby])
        os.kill(node.vault.pid, signal.SIGKILL)
        until(lambda: not node.vault.alive, "the vault is gone")
        node.events.clear()
        node.vault = node.start()
        self.assign()

    def train(self) -> int:
        """Train for some steps. Return the newest step that was safe."""
        step = self.key.step if self.key is not None else 0
        for worker in self.workers:
            wait_grant(worker)
        steps = self.rng.randrange(3, 30)
        replaced_at = self.rng.randrange(2 * steps)
        for n in range(steps):
            step += 1
            time.sleep(0.004)  # so that the vaults can exchange messages
            for worker in self.workers:
                with contextlib.suppress(VaultAway):
                    grant = worker.poll_grant(step)
                    if grant is not None and self.rng.random() > 0.05:
                        capture(worker, step, size=SIZE, alike=self.alike, grant=grant)
            if n >= replaced_at and self.replaced is None and self.has_copies():
                self.replace_vault(step)
        return max(node.safe_step() for node in self.slots)

    def fail(self) -> None:
        """Kill the workers while they write, and sometimes a host too."""
        for worker in self.workers:
            with contextlib.suppress(VaultAway):
                grant = worker.poll_grant()
                if grant is not None:
                    grant.shared[: SIZE // 2] = b"\xee" * (SIZE // 2)
            worker.close()
        if self.rng.random() < 0.6 and self.has_copies():
            slot = self.rng.randrange(RANKS)
            lost, self.slots[slot] = self.slots[slot], self.standby
            os.kill(lost.vault.pid, signal.SIGKILL)
            until(lambda: not lost.vault.alive, "the lost host's vault is gone")
            self.standby = self.new_node()

    def has_copies(self) -> bool:
        """Return whether a state has become safe since the last loss. Before that, another loss may take the only copy
        of the safe state."""
        return all(node.safe_step() > self.lost_at for node in self.slots)

    def recover(self, generation: int, safe_step: int) -> None:
        nodes = [*self.slots, self.standby]
        holdings = [
            SnapshotInventory(
                node_id=node.name,
                incarnation="1",
                generation=generation - 1,
                address=node.vault.address,
                port=node.vault.port,
                copies=node.vault.freeze(generation - 1),
                ever=node.vault.last_inventory.ever,
            )
            for node in nodes
        ]
        slots = {slot: node.name for slot, node in enumerate(self.slots)}
        choice = choose_restore_step(holdings, slots=slots, local_world_size=1, topology="t")
        if not isinstance(choice, RestoreChoice):
            assert safe_step < 0, choice.reason
            self.key = None
            return
        assert choice.step >= safe_step
        assert self.key is None or choice.step >= self.key.step
        self.key = SnapshotKey(choice.step, choice.origin)
        for rank, node in enumerate(self.slots):
            node.vault.prepare(
                RestoreRequest(
                    generation=generation,
                    step=choice.step,
                    origin=choice.origin,
                    ranks=(rank,),
                    sources=tuple(other.peer for other in nodes),
                    manifests=find_copies(holdings, self.key, (rank,)),
                )
            )


@pytest.mark.parametrize("seed", range(4))
def test_a_safe_state_is_never_lost(tmp_path: Path, seed: int) -> None:
    with ExitStack() as stack:
        story = Story(tmp_path, stack, seed)
        reached = []
        for generation in range(1, GENERATIONS + 1):
            story.begin(generation)
            safe_step = story.train()
            story.fail()
            story.recover(generation + 1, safe_step)
            reached.append(story.key)
        assert reached[-1] is not None
