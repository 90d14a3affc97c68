"""Train the perceptron with plain DDP. It prints the same lines as ``lmres/drill/program.py``.

With ``TRIAL_CHECKPOINT`` it writes that file every ``TRIAL_SAVE_EVERY`` steps, and continues from it.
"""

import importlib
import os
import time
from pathlib import Path

print("life", os.environ["RANK"], os.getpid(), time.time(), flush=True)

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from perceptron import Data, build  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402


def main() -> None:
    dist.init_process_group("gloo")
    print("group", os.environ["RANK"], os.getpid(), time.time(), flush=True)
    model, optimizer = build()
    data, done = Data(dist.get_rank()), 0
    checkpoint = os.environ.get("TRIAL_CHECKPOINT")
    if checkpoint and Path(checkpoint).exists():
        done, weights, moments = torch.load(checkpoint)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
    replicated = DistributedDataParallel(model)
    session = importlib.import_module("lmres").session() if os.environ.get("TRIAL_DECLARES") else None
    if session:
        done = session.restore(done)
    for step in range(done + 1, 1 << 30):
        data.loss(replicated).backward()
        optimizer.step()
        optimizer.zero_grad()
        if session:
            session.end_step(step)
        print("step", step, os.getpid(), time.time(), flush=True)
        if checkpoint and step % int(os.environ["TRIAL_SAVE_EVERY"]) == 0 and dist.get_rank() == 0:
            torch.save((step, model.state_dict(), optimizer.state_dict()), f"{checkpoint}.new")
            Path(f"{checkpoint}.new").replace(checkpoint)


if __name__ == "__main__":
    main()
