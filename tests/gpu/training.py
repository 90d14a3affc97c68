"""The trials of ``lmres doctor --gpu``, plus the phases of each recovery and a check of the fork server."""

from __future__ import annotations

import time
from collections.abc import Iterable
from dataclasses import replace

import psutil

from lmres.cli.doctor import gpu
from lmres.drill.cluster import Node, exit_on_signals
from lmres.drill.gpu.trial import GpuTrial
from lmres.rendezvous.phases import PHASES
from tests.gpu.part import count_gpus, options, row
from tests.gpu.simulated_doctor import RANKS, SMALL_WORKLOAD, simulate_gpus
from tests.support.open_files import open_files

DEVICE_FILES = "/dev/nvidia"


def check_fork_server(node: Node) -> None:
    """The fork server must not have opened a GPU. It is the agent's other child with the command of a worker."""
    started_s = node.wait_event("generation_started", generation=1)["time"]
    stepped_s = node.wait_event("training_resumed", generation=1)["time"]
    ready_s = node.wait_event("warm_workers_ready", 30, generation=1)["time"]
    row("first start to first step", stepped_s - started_s, "s")
    row("first step to a ready fork server", ready_s - stepped_s, "s")
    workers = node.worker_pids(1)
    command = psutil.Process(workers[0]).cmdline()
    children = psutil.Process(node.process.pid).children()
    (server,) = (child for child in children if child.pid not in workers and child.cmdline() == command)
    opened = [file for file in open_files(server.pid).values() if file.startswith(DEVICE_FILES)]
    assert not opened, f"the fork server has opened {opened}"
    row("host memory of the fork server", server.memory_full_info().uss / 1e6, "MB")
    row("the fork server has opened no GPU", "yes")


def run_trial(trial: GpuTrial) -> None:
    nodes: list[Node] = []

    def before_kill(node: Node) -> None:
        nodes.append(node)
        check_fork_server(node)

    results = gpu.compare_with_baseline(trial, trial.run_baseline(), before_kill)
    for name, result in results.items():
        row(name, f"{result.status}: {result.found.splitlines()[0]}")
    failures = [result.found for result in results.values() if result.status == "fail"]
    assert not failures, "\n".join(failures)
    (node,) = nodes
    recovery = node.wait_event("recovery_completed", generation=2)
    for phase in PHASES:
        if recovery[phase] is not None:
            row(f"{trial.strategy} recovery: {phase.removesuffix('_s').replace('_', ' ')}", recovery[phase], "s")
    assert "starts cold" not in node.log and "warm start failed" not in node.log, node.log


def main(strategies: Iterable[str] = ("ddp", "fsdp2")) -> None:
    exit_on_signals()
    given = options()
    if given.simulated:
        simulate_gpus(given.folder)
        ranks = RANKS
        workload = SMALL_WORKLOAD
    elif given.cpu:
        ranks = 1
        workload = replace(gpu.WORKLOAD, device="cpu", width=256)
    else:
        ranks = count_gpus(given)
        workload = gpu.WORKLOAD
    for name in strategies:
        deadline_s = time.monotonic() + gpu.DEFAULT_TIMEOUT_S
        run_trial(GpuTrial(folder=given.folder, strategy=name, ranks=ranks, workload=workload, deadline_s=deadline_s))


if __name__ == "__main__":
    main()
