"""A program under a cluster, and what must come of it: the digests of a run without failures.

Every program here knows nothing of lmres; its last words are a digest of all that it holds. The digest of a run without
failures comes from processes without lmres, once for each program.
"""

from __future__ import annotations

import contextlib
import os
import random
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.e2e.kit.cluster import Cluster, Node, cluster, wait_until
from tests.e2e.kit.forked import ForkedProcess, start_python
from tests.e2e.kit.forked_workers import DEVICE_PACKAGES

PROGRAMS = Path(__file__).parents[1] / "programs"
STEP_S = "0.08"
AS_WORKER = {
    "MASTER_ADDR": "127.0.0.1",
    "GROUP_RANK": "0",
    "GROUP_WORLD_SIZE": "1",
    "TORCHELASTIC_RUN_ID": "none",
    "OMP_NUM_THREADS": "1",
    "TORCHELASTIC_USE_AGENT_STORE": "True",
    "LMRES_GENERATION": "1",
    "LMRES_RESUME_STEP": "0",
}
"""What a program finds in its environment, beside the variables of its rank."""


@cache
def clean_end(
    program: tuple[str, ...], ranks: int, python: str = sys.executable, imported: tuple[str, ...] = ()
) -> dict[int, str]:
    """Return the last words of each rank in a run without failures and without lmres."""
    with TemporaryDirectory() as folder, ExitStack() as started:

        def start(command: list[str], log: str, **more: str) -> ForkedProcess | subprocess.Popen[bytes]:
            with Path(folder, log).open("ab") as file:
                env = {**os.environ, **AS_WORKER, "FINAL_DIR": folder, **more}
                env["PYTHONPATH"] = os.pathsep.join(filter(None, [env.get("PYTHONPATH"), DEVICE_PACKAGES]))
                process = start_python(command, env, file.fileno(), file.fileno(), python=python, imported=imported)
            started.callback(process.wait, 10)
            started.callback(process.kill)
            return process

        start([str(PROGRAMS / "store.py")], "port")
        port = wait_until("the store's port", lambda: Path(folder, "port").read_text().strip())
        size = {"WORLD_SIZE": str(ranks), "LOCAL_WORLD_SIZE": str(ranks), "MASTER_PORT": port}
        command = command_of(program, folder)
        workers = [start(command, "log", RANK=str(rank), LOCAL_RANK=str(rank), **size) for rank in range(ranks)]

        def is_over() -> bool:
            """Return whether all have said their last words, after which gloo's teardown may abort or hang, or one has
            ended without."""
            codes, said = [worker.poll() for worker in workers], ends(Path(folder))
            return all(map(said.get, range(ranks))) or any(
                code is not None and not said.get(rank) for rank, code in enumerate(codes)
            )

        wait_until("the last words of all ranks", is_over)
        found = ends(Path(folder))
        assert len(found) == ranks, f"without lmres: {Path(folder, 'log').read_text(errors='replace')[-3000:]}"
        return found


def command_of(program: tuple[str, ...], folder: str) -> list[str]:
    """A file below ``programs`` (below ``programs/state`` where only a name is given). ``FOLDER`` in the arguments is a
    place to write."""
    name, *arguments = program
    path = PROGRAMS / (name if "/" in name else f"state/{name}")
    return [str(path), *(a.replace("FOLDER", folder) for a in arguments)]


def ends(folder: Path) -> dict[int, str]:
    return {int(f.name.removeprefix("final-")): f.read_text() for f in folder.glob("final-*")}


class Run:
    """One program under a cluster."""

    def __init__(self, made: Cluster, program: tuple[str, ...], folder: Path) -> None:
        self.cluster = made
        self.reference = program  # ends with the same digests; a test may set it to one without the planted fault
        self.folder = folder
        self.expected: dict[int, str] = {}  # the last words of the clean run, if the test has made that itself

    @property
    def ranks(self) -> int:
        return int(self.cluster.nnodes.split(":")[0]) * self.cluster.nproc

    def steps(self) -> int:
        """The highest step that any rank has printed."""
        words = [line.split() for node in self.cluster.nodes.values() for line in node.log_lines()]
        return max(
            (int(w[3]) for w in words if len(w) == 4 and w[0] == "rank" and w[2] == "step" and w[3].isdigit()),
            default=0,
        )

    def printed(self, rank: int = 0) -> list[int]:
        """Return the steps that this rank has printed, in the order of the agents' start."""
        logs = (node.log for node in self.cluster.nodes.values())
        return [int(step) for log in logs for step in re.findall(rf"^rank {rank} step (\d+)$", log, re.MULTILINE)]

    def wait_steps(self, more: int) -> int:
        return self.wait_step(self.steps() + more)

    def wait_step(self, step: int) -> int:
        def came() -> bool:
            ended = [n.process.poll() for n in self.cluster.nodes.values()]
            assert not any(code not in (None, -9) for code in ended), f"an agent ended: {ended}\n{self.logs()}"
            return self.steps() >= step

        wait_until(f"step {step}", came)
        return self.steps()

    def wait_held(self) -> None:
        """Wait for the step after which the workers stand still: HOLD_AT in their environment."""
        step = int(self.cluster.env["HOLD_AT"])
        wait_until(f"step {step}", lambda: self.steps() >= step)

    def generation(self) -> int:
        return max(e["generation"] for e in self.cluster.all_events("generation_started"))

    def active(self) -> list[Node]:
        generation = self.generation()
        return [
            n
            for n in self.cluster.nodes.values()
            if n.process.poll() is None and n.events("generation_started", generation=generation)
        ]

    def first_node_of(self, rank: int) -> Node:
        """Return the node that had this rank in generation 1."""
        started = self.cluster.all_events("generation_started", generation=1)
        (name,) = {event["node_id"] for event in started if rank in event["ranks"]}
        return self.cluster.nodes[name]

    def plan(self, generation: int) -> dict[str, Any]:
        """Return the plan that has led to this generation."""
        return self.cluster.all_events("plan_committed", to_generation=generation)[0]

    def kill_job(self) -> None:
        """Kill all nodes that train."""
        for node in self.active():
            node.kill_node()

    def kill_worker(self, chance: random.Random, how: signal.Signals = signal.SIGKILL) -> None:
        node = chance.choice(self.active())
        os.kill(chance.choice(node.worker_pids(self.generation())), how)

    def kill_when_held(self, *names: str, seed: int = 1) -> list[Node]:
        """Start these agents, and kill a worker when all stand still after step HOLD_AT."""
        nodes = self.cluster.form(*names)
        self.wait_held()
        self.kill_worker(random.Random(seed))
        return nodes

    def lose_both_before_the_holds(self, chance: random.Random, *, early: int = 0) -> None:
        """Kill a worker after step HOLD_AT, and a node after step HOLD_AGAIN_AT, or up to ``early`` steps before. So a
        short program cannot end too soon. It must come back exactly both times."""
        cluster = self.cluster
        cluster.form(*"abcd"[: self.ranks // cluster.nproc], "s")
        self.wait_step(int(cluster.env["HOLD_AT"]) - chance.randint(0, early))
        self.kill_worker(chance)
        self.wait_generation(2)
        self.wait_step(int(cluster.env["HOLD_AGAIN_AT"]) - chance.randint(0, early))
        chance.choice(self.active()).kill_node()
        self.assert_bitwise()
        self.assert_lost_at_most(2)
        assert cluster.all_events("resume_degraded") == []

    def wait_generation(self, generation: int) -> None:
        wait_until(f"generation {generation}", lambda: self.generation() >= generation)

    def assert_bitwise(self) -> None:
        """All agents end well, and the digests are those of the clean run."""
        codes = {name: node.wait_exit() for name, node in self.cluster.nodes.items()}
        assert set(codes.values()) <= {0, -signal.SIGKILL}, f"{codes}\n{self.logs()}"
        expected = self.expected or clean_end(self.reference, self.ranks, self.cluster.python)
        assert ends(self.folder) == expected, self.logs()

    def assert_lost_at_most(self, steps: int) -> None:
        """Between what a generation had come to and where the next one goes on."""
        plans = {e["to_generation"]: e for e in self.cluster.all_events("plan_committed")}
        for generation, plan in plans.items():
            captured = [e["step"] for e in self.cluster.all_events("training_resumed", generation=generation)]
            assert all(step == plan["recovery_step"] + 1 for step in captured)
        for generation in sorted(plans)[1:]:
            done = plans[generation]["reason"]
            if reached := re.search(r" (?:after|last seen at) step (\d+)", done):
                assert int(reached[1]) - plans[generation]["recovery_step"] <= steps, done

    def logs(self) -> str:
        return "\n".join(f"--- {name}:\n{node.log[-2500:]}" for name, node in self.cluster.nodes.items())


@contextlib.contextmanager
def running(folder: Path, *program: str, **settings: Any) -> Iterator[Run]:
    final = folder / "final"
    final.mkdir(parents=True)
    env = {"STEP_S": STEP_S, "FINAL_DIR": str(final), **settings.pop("env", {})}
    with cluster(folder / "run", program=command_of(program, str(folder)), env=env, **settings) as made:
        yield Run(made, program, final)
