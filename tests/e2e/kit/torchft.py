"""Start programs for torchft as its users do: a lighthouse, and one plain torchrun for each replica."""

import contextlib
import os
import signal
import subprocess
import sys

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.replicas import MORE_STEPS, Notes
from tests.e2e.kit.running import PROGRAMS
from tests.support.repository import ROOT

COMPAT = ROOT / "compat" / "torchft"


@contextlib.contextmanager
def lighthouse():
    """Yield the variables for the replicas."""
    flags = ["--min_replicas", "1", "--quorum_tick_ms", "100", "--join_timeout_ms", "10000", "--bind", "127.0.0.1:0"]
    with subprocess.Popen(
        [sys.executable, COMPAT / "torchft_lighthouse.py", *flags], stdout=subprocess.PIPE, text=True
    ) as server:
        try:
            name, _, address = server.stdout.readline().split()[-1].partition("=")
            yield {name: address, "PYTHONPATH": f"{COMPAT}:{ROOT}"}
        finally:
            server.terminate()
    assert server.returncode == 0


def outlive_each_other(folder, variables, victim, program, python=sys.executable, steps=MORE_STEPS):
    """Kill a rank of one of two sharded replicas, and start its torchrun again. ``steps``: made together each time."""
    notes, rank, other = Notes(folder), 2 * victim + 1, 2 * (1 - victim)

    def start(replica):
        torchrun = [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
        env = {**os.environ, **variables, "OMP_NUM_THREADS": "1", "REPLICA_GROUP_ID": str(replica)}
        with (folder / f"{replica}.log").open("ab") as log:
            return subprocess.Popen([*torchrun, program, folder], env=env, stdout=log, stderr=log)

    def logs():
        return "\n".join(log.read_text()[-4000:] for log in folder.glob("*.log"))

    def are_together(but=0):
        assert all(run.poll() is None for run in runs), logs()
        return sum(note["replicas"] == 2 and note["pid"] != but for note in notes.notes(rank)) > steps

    runs = [start(replica) for replica in range(2)]
    try:
        wait_until("steps of both replicas", are_together, 300)
        killed = notes.notes(rank)[-1]["pid"]
        os.kill(killed, signal.SIGKILL)
        assert runs[victim].wait(60) == 1
        runs[victim] = start(victim)
        wait_until("steps with the new replica", lambda: are_together(but=killed), 300)
        notes.stop()
        assert [run.wait(60) for run in runs] == [0, 0], logs()
    finally:
        for run in runs:
            run.terminate()  # torchrun then ends its workers
            run.wait()
    notes.check(4, shards=2)
    assert len({note["pid"] for note in notes.notes(other)}) == 1


def assert_torchtitan_heals(folder, algorithm, python):
    """Run TorchTitan's fault-tolerant recipe with ``hsdp`` or ``diloco``, and kill its first replica."""
    with lighthouse() as variables:
        program = PROGRAMS / "state" / "torchtitan_torchft.py"
        outlive_each_other(folder, {**variables, "ALGORITHM": algorithm}, 0, program, python, steps=4)
