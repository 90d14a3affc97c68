"""A host's log says in a few lines whether the run is protected, what happened, and what to do."""

import os
import shutil
import signal
from pathlib import Path

import psutil
import pytest

from lmres.gemini.files.layout import scan, step_folder
from lmres.gemini.protocol.inventory import complete_checkpoints
from tests.e2e.kit.cluster import Cluster, Node, cluster, wait_until
from tests.e2e.kit.running import PROGRAMS, running
from tests.support.messages import mentions

PROTECTED = "the run is protected"
MAX_CHARS = 240
"""Of a line, without the test's folder."""


def ours(node: Node) -> list[str]:
    return [line for line in node.log_lines() if "[lmres " in line or "lmres: " in line]


class Logs:
    """Checks what the living hosts have logged since the last check."""

    def __init__(self, agents: Cluster) -> None:
        self._agents, self._read = agents, dict.fromkeys(agents.nodes, 0)

    def new(self, node: Node) -> str:
        return "\n".join(ours(node)[self._read[node.name] :])

    def wait(self, nodes: list[Node], *words: str) -> None:
        wait_until(f"{words} in the logs", lambda: all(mentions(self.new(node), *words) for node in nodes))

    def check(self, most: int) -> None:
        for node in self._agents.living():
            lines = self.new(node).replace(str(self._agents.folder), "").splitlines()
            assert len(lines) <= most and all(len(line) <= MAX_CHARS for line in lines), "\n".join(lines)
            self._read[node.name] += len(lines)


@pytest.mark.parametrize(
    ("mode", "names", "workers"),
    [("restart", "abs", 1), ("restart", "as", 8), ("quorum", "abs", 1)],
)
def test_a_start_has_four_lines_and_a_recovery_five(tmp_path: Path, mode: str, names: str, workers: int) -> None:
    with cluster(
        tmp_path,
        nnodes=f"{len(names) - 1}:{len(names)}",
        nproc=workers,
        policy=f"mode: {mode}\nrecovery: {{node_strikes: 5}}\n",
        program=[str(PROGRAMS / "raises_on_demand.py")],
        env={"RAISE_DIR": str(tmp_path)},
    ) as agents:
        *others, victim, standby = agents.form(*names)
        logs = Logs(agents)
        logs.wait([*others, victim], PROTECTED, "in memory", "no files", "checkpoint.durable.directory")
        logs.wait([standby], "a standby")
        logs.check(4)

        def recovers(generation: int, starts: Node, *cause: str) -> None:
            done = starts.wait_event("recovery_completed", generation=generation)
            logs.wait([starts], f"{done['total_s']:.2f} s", "from step", f"level {done['level']}")
            logs.wait([*others, starts, standby], f"incident {generation}: ", *cause)

        most = 6 if mode == "quorum" else 5  # a donor logs the start and the end of the healing
        os.kill(victim.worker_pids(1)[-1], signal.SIGKILL)
        recovers(2, victim, "SIGKILL", "restart")
        logs.check(most)
        (tmp_path / f"raise-{victim.name}-2").touch()
        recovers(3, victim, "ValueError", "restart")
        logs.check(most)
        victim.kill_node()
        recovers(4, standby, "node_lost", "last seen at step", "replace")
        logs.wait([standby], PROTECTED, "standbys: none", *([] if others else ["one copy only", "add a node"]))
        logs.check(most)


def test_damaged_files_are_named_in_a_recovery_and_at_a_start(tmp_path: Path) -> None:
    files = tmp_path / "files"
    policy = f"checkpoint: {{durable: {{directory: {files}, interval_steps: 1, keep: 4}}}}\n"
    job = {"nnodes": "1:1", "policy": policy, "run_id": "again"}

    def steps() -> list[tuple[int, Path]]:
        """Return the complete steps, newest first, each with a file."""
        keys = complete_checkpoints(scan(files, "again").copies)
        return [(key.step, Path(step_folder(next(files.iterdir()), key), "rank-000000.safetensors")) for key in keys]

    def told(node: Node, path: Path, *words: str) -> bool:
        (line,) = [line for line in ours(node) if str(path) in line and "fault in" not in line]
        return mentions(line, *words, "Check the storage")

    with running(tmp_path / "first", "cycle.py", env={"HOLD_AT": "14"}, **job) as run:
        (node,) = run.cluster.form("a")
        run.wait_held()
        wait_until("three steps in files", lambda: len(steps()) >= 3)
        (vault,) = [p for p in psutil.Process(node.process.pid).children() if "vault.main" in " ".join(p.cmdline())]
        vault.suspend()
        (cut_step, cut), (flipped_step, flipped), (good, _) = steps()[:3]
        os.truncate(cut, 10)
        data = flipped.read_bytes()
        flipped.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
        os.kill(node.worker_pids(1)[0], signal.SIGKILL)
        vault.kill()
        run.assert_bitwise()
        assert told(node, cut, "has 10 bytes", f"Step {flipped_step} is used instead of step {cut_step}"), node.log
        assert told(node, flipped, "has changed", f"Step {good} is used instead of step {flipped_step}"), node.log

    (last, emptied), (before, _) = steps()[:2]
    emptied.write_bytes(b"")
    with running(tmp_path / "next", "cycle.py", **job) as run:
        (node,) = run.cluster.form("a")
        run.assert_bitwise()
        assert told(node, emptied, "has 0 bytes", f"Step {before} is used instead of step {last}"), node.log


def test_a_job_whose_only_step_is_damaged_says_so_and_leaves_the_files_alone(tmp_path: Path) -> None:
    files = tmp_path / "files"
    job = {"nnodes": "1:1", "policy": f"checkpoint.durable.directory: {files}\n", "run_id": "again"}
    with running(tmp_path / "first", "cycle.py", **job) as run:
        run.cluster.form("a")
        run.assert_bitwise()
    *older, last = sorted(files.glob("*/step-*"))
    for step in older:
        shutil.rmtree(step)
    flipped = last / "rank-000000.safetensors"
    data = flipped.read_bytes()
    flipped.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))
    before = {path: path.read_bytes() for path in files.glob("*/step-*/*")}

    with running(tmp_path / "next", "cycle.py", **job) as run:
        node = run.cluster.start("a")
        assert node.wait_exit() == 64
    said = "\n".join(ours(node))
    assert mentions(said, str(flipped), "has changed", "left them unchanged") and "set aside" not in said, said
    assert {path: path.read_bytes() for path in files.glob("*/step-*/*")} == before
