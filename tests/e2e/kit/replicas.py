"""A training in ``mode: quorum`` with real agents, and what its program has noted of each step."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.e2e.kit.cluster import Cluster, Node, cluster, wait_until
from tests.e2e.kit.running import PROGRAMS

MORE_STEPS = 20


class Notes:
    """What a program has written for each of its steps, by rank."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.lost: tuple[int, ...] = ()
        """Processes that were killed together. Steps after the restored one were made again without them."""

    def notes(self, slot: int) -> list[dict[str, Any]]:
        file = self._folder / f"{slot}.jsonl"
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def stop(self) -> None:
        (self._folder / "stop").touch()

    def check(self, ranks: int, shards: int = 1) -> None:
        """Check that the replicas were equal after each step. ``shards``: the number of ranks that have different parts
        of the state."""
        digests: dict[tuple[int, int], set[str]] = {}
        again = self.first_step_again(ranks) if self.lost else 0
        for rank in range(ranks):
            for note in self.notes(rank):
                if note["pid"] not in self.lost or note["step"] < again:
                    digests.setdefault((note["step"], rank % shards), set()).add(note["digest"])
        last = max(step for step, _ in digests)
        assert sorted(digests) == [(step, shard) for step in range(1, last + 1) for shard in range(shards)]
        assert [step for step, found in digests.items() if len(found) > 1] == []

    def first_step_again(self, ranks: int) -> int:
        """Return the first step that was made after the processes in ``lost``."""
        return min(note["step"] for rank in range(ranks) for note in self.notes(rank) if note["pid"] not in self.lost)


class Run(Notes):
    """A training with agents."""

    def __init__(self, agents: Cluster, folder: Path) -> None:
        super().__init__(folder)
        self.agents = agents

    def pid(self, slot: int) -> int:
        """Return the process that holds this slot, once it has made some steps."""
        return int(wait_until(f"steps of slot {slot}", lambda: self.notes(slot)[MORE_STEPS:])[-1]["pid"])

    def holder(self, pid: int) -> Node:
        """Return the node of this worker. Any of the nodes may be a standby."""
        return next(
            node
            for node in self.agents.nodes.values()
            if any(pid in event["pids"] for event in node.events("generation_started"))
        )

    def wait_steps(self, rank: int, more: int) -> None:
        """Wait until this rank has made so many more steps."""
        before = len(self.notes(rank))
        wait_until(f"{more} steps of rank {rank}", lambda: len(self.notes(rank)) >= before + more)

    def wait_standby(self) -> None:
        wait_until("a standby", lambda: self.agents.all_events("agent_parked"))

    def wait_back(self, slot: int, *pids: int) -> None:
        """Wait until a process other than these has made some steps in this slot."""

        def new_steps() -> bool:
            return sum(note["pid"] not in pids for note in self.notes(slot)[-MORE_STEPS:]) == MORE_STEPS

        wait_until(f"a new worker in slot {slot}", new_steps)

    def lose_stalled_node(self, slot: int) -> tuple[Node, Node]:
        """Kill the node of ``slot`` once its program stalls. Return it, and the node of slot 0."""
        wait_until("the step in which the program stalls", (self._folder / "stalls").exists)
        lost, first = (
            next(node for node in self.agents.nodes.values() if node.events("generation_started", slot=wanted))
            for wanted in (slot, 0)
        )
        lost.kill_node()
        return lost, first

    def finish(self, *lost: Node) -> None:
        """Let the program end, and check that the agents of all other nodes succeed."""
        self.stop()
        for node in self.agents.nodes.values():
            if node not in lost:
                assert node.wait_exit() == 0, node.log

    def end(self, *lost: Node, shards: int = 1) -> None:
        """Let the program end, and check what it has done."""
        self.finish(*lost)
        self.agents.assert_nothing_left(within_s=15)
        self.check(int(self.agents.nnodes[0]) * self.agents.nproc, shards)


@contextmanager
def training(
    folder: Path,
    *names: str,
    nnodes: str = "2:3",
    nproc: int = 1,
    program: str = "quorum_ddp.py",
    policy: str = "",
    pause_s: float = 0.03,
    launcher: tuple[str, ...] = (),
    **settings: Any,
) -> Iterator[Run]:
    """Start these agents. ``pause_s``: after each step, so that the program leaves the cores to what it waits for.
    ``launcher``: a script that runs the program."""
    notes = folder / "notes"
    notes.mkdir(parents=True, exist_ok=True)
    command = (*launcher, str(PROGRAMS / program), str(notes), str(pause_s))
    with cluster(
        folder / "run", program=command, nnodes=nnodes, nproc=nproc, policy=f"mode: quorum\n{policy}", **settings
    ) as agents:
        for name in names:
            agents.start(name)
        yield Run(agents, notes)
