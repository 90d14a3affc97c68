"""Where the benchmarks' programs are, and how to start the agents of any launcher on one host."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.trial import Trial
from lmres.drill.cluster import ClusterError, Node, wait_until

START_S = 90.0
HERE = Path(__file__).parent / "programs"


def in_turn(trial: Trial, names: str, start: Callable[[str], Node], timeout_s: float = START_S) -> None:
    """Start the agents one after the other. The first one hosts the store, so the others wait until it listens."""
    for number, name in enumerate(names, 1):
        agent = start(name)
        if number == 1:
            wait_until("the first agent to listen", partial(_listens, agent, trial.port), START_S)
            time.sleep(0.5)
        elif number == 2:
            trial.wait_training(2, timeout_s)


def _listens(agent: Node, port: int) -> bool:
    if not agent.is_alive:
        raise ClusterError(f"{agent.name} has ended; the end of its log:\n{agent.log[-2000:]}")
    with socket.socket() as s:
        return s.connect_ex(("127.0.0.1", port)) == 0
