"""The training of ``paced_ddp.py`` with torchft's API. The argument is the timeout of collectives and connections.

Replicas beyond ``REPLICAS`` are torchft's spares, which follow the training and contribute no batches. The program
does what helps torchft most. It asks for the next quorum before it saves or loads a batch, so that those pauses need no
long join timeout. And it repeats a failed step with the same batches, so that none is dropped.
"""

import socket
import sys
from datetime import timedelta
from typing import Any

from paced import REPLICAS, batches_after, log_metrics, report, save_if_requested, wait_for_device
from perceptron import build
from torch import nn
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft.manager import WorldSizeMode


def train(timeout: timedelta) -> None:
    model, inner = build()

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=timeout),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": inner.state_dict()},
        min_replica_size=REPLICAS,
        world_size_mode=WorldSizeMode.FIXED_WITH_SPARES,
        replica_id=socket.gethostname(),
        timeout=timeout,
        connect_timeout=timeout,
        init_sync=False,
    )
    replicated = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, inner)
    batches = iter(batches_after(0))
    step = 0
    while True:
        optimizer.zero_grad()
        save_if_requested(model)
        wait_for_device()
        rank = manager.participating_rank() or 0
        while step <= manager.current_step():  # a replica that heals skips ahead
            step, rows, labels = next(batches)
        loss = nn.functional.cross_entropy(replicated(rows[rank]), labels[rank])
        log_metrics()
        loss.backward()
        optimizer.step()
        if manager.is_participating() and manager.current_step() == step:
            report(step, manager.num_participants(), model)


if __name__ == "__main__":
    train(timedelta(seconds=float(sys.argv[1])))
