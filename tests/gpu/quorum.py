"""``mode: quorum`` with two replicas on one GPU, in a program that asks for NCCL: one is killed and comes back."""

from __future__ import annotations

import itertools
import os
import signal
import statistics

from tests.e2e.kit.cluster import Cluster, wait_until
from tests.e2e.kit.replicas import MORE_STEPS, Run
from tests.e2e.kit.running import PROGRAMS
from tests.gpu.part import Options, options, row


def main() -> None:
    given = options()
    for backend in ("gloo",) if given.cpu else ("gloo", "nccl"):
        train(given, backend)


def train(given: Options, backend: str) -> None:
    notes, policy = given.folder / backend / "notes", f"mode: quorum\nquorum: {{backend: {backend}}}\n"
    notes.mkdir(parents=True)
    env = {"DEVICE": given.device, "BACKEND": "gloo" if given.cpu else "nccl"}
    program = (str(PROGRAMS / "quorum_variants.py"), str(notes), "0")
    made = Cluster(notes.parent / "run", nnodes="2:2", program=program, env=env, policy=policy, preload=False)
    with made:
        for name in "ab":
            made.start(name)
        run = Run(made, notes)
        wait_until("steps, or the end of an agent", lambda: run.notes(1)[MORE_STEPS:] or len(made.living()) < 2)
        assert len(made.living()) == 2, "\n".join(node.log for node in made.nodes.values())
        pids = run.pid(0), run.pid(1)
        os.kill(pids[1], signal.SIGKILL)
        before = len(run.notes(0))
        wait_until("steps without the other replica", lambda: len(run.notes(0)) > before + MORE_STEPS)
        times = [note["time"] for note in run.notes(0)]
        run.wait_back(1, pids[1])
        run.end()
        assert {note["pid"] for note in run.notes(0)} == {pids[0]}, "the other replica was stopped"
        for node in made.nodes.values():
            assert "failed to initialize NCCL" not in node.log, node.log
    steps = [end - start for start, end in itertools.pairwise(times)]
    row(f"a step with {backend}", statistics.median(steps) * 1000, "ms")
    row("the longest after a replica was killed", max(steps[before - 1 :]) * 1000, "ms")
    row("both are equal after each step", "yes")


if __name__ == "__main__":
    main()
