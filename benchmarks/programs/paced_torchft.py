"""The training of ``paced_ddp.py`` with torchft's API: REPLICA REPLICAS TIMEOUT_S.

Replicas beyond ``REPLICAS`` are torchft's spares, which follow the training and contribute no batches.
"""

import socket
import sys
from datetime import timedelta
from typing import Any

from paced import report, wait_for_device
from perceptron import Data, build
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft.manager import WorldSizeMode


def train(replica: int, replicas: int, timeout: timedelta) -> None:
    model, inner = build()
    data = Data(replica)

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=timeout),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": inner.state_dict()},
        min_replica_size=replicas,
        world_size_mode=WorldSizeMode.FIXED_WITH_SPARES,
        replica_id=socket.gethostname(),
        timeout=timeout,
    )
    replicated = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, inner)
    while True:
        optimizer.zero_grad()
        loss = data.loss(replicated)
        wait_for_device(watchdog_s=timeout.total_seconds())
        loss.backward()
        committed = manager.batches_committed()
        optimizer.step()
        if manager.is_participating() and manager.batches_committed() > committed:
            report(manager.current_step(), manager.num_participants())


if __name__ == "__main__":
    train(int(sys.argv[1]), int(sys.argv[2]), timedelta(seconds=float(sys.argv[3])))
