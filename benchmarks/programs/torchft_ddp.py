"""Train the perceptron with torchft's own API: one replica group with one worker, gloo.

It prints the same lines as ``lmres/drill/program.py``, but only for committed steps. Such a line ends with the
number of replicas that took part.
"""

import os
import time

print("life", os.environ["REPLICA"], os.getpid(), time.time(), flush=True)

from datetime import timedelta  # noqa: E402
from typing import Any  # noqa: E402

from perceptron import Data, build  # noqa: E402
from torchft import Manager, Optimizer, ProcessGroupGloo  # noqa: E402
from torchft.ddp import DistributedDataParallel  # noqa: E402


def main() -> None:
    model, inner = build()
    data = Data(int(os.environ["REPLICA"]))

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=timedelta(seconds=float(os.environ["GROUP_TIMEOUT_S"]))),
        load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": inner.state_dict()},
        min_replica_size=1,
        replica_id=f"replica_{os.environ['REPLICA']}",
        timeout=timedelta(seconds=float(os.environ["GROUP_TIMEOUT_S"])),
    )
    replicated, optimizer = DistributedDataParallel(manager, model), Optimizer(manager, inner)
    print("group", os.environ["REPLICA"], os.getpid(), time.time(), flush=True)
    while True:
        optimizer.zero_grad()
        data.loss(replicated).backward()
        before = manager.current_step()
        optimizer.step()
        if manager.current_step() > before:
            print("step", before + 1, os.getpid(), time.time(), manager.num_participants(), flush=True)


if __name__ == "__main__":
    main()
