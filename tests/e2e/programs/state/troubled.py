"""Trains with DDP for three epochs of ten steps, prints nothing, and has the trouble that ``TROUBLE`` names.

After step 14, the first workers create ``FOLDER/held-RANK`` and wait. The second ones wait after step 20, as long as
``FOLDER/gate`` exists.
"""

import os
import pickle
import sys
import threading
import time
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
from common import Rows, finish, net
from torch.distributed.elastic.multiprocessing.errors import record
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

FOLDER, RANK, GENERATION = Path(sys.argv[1]), int(os.environ["RANK"]), int(os.environ["LMRES_GENERATION"])
TROUBLE = os.environ.get("TROUBLE", "")
SLOW_S = float(os.environ.get("SLOW_S", "0"))


def wait(seconds=3600.0, *, during=None):
    end = time.monotonic() + seconds
    while time.monotonic() < end and (during is None or (FOLDER / during).exists()):
        threading.Event().wait(0.02)


class SlowDisk:
    """Is pickled as the number 1, as soon as ``FOLDER/slow`` is gone."""

    def __reduce__(self):
        (FOLDER / "held-0").touch()
        wait(during="slow")
        return int, (1,)


def pretrained():
    """Return a model that is slow between its two files, while none is open."""
    import transformers

    class Slow(transformers.GPT2Model):
        def state_dict(self, *args, **kwargs):
            SlowDisk().__reduce__()
            return super().state_dict(*args, **kwargs)

    return Slow(transformers.GPT2Config(n_layer=1, n_embd=8, n_head=1, vocab_size=8, n_positions=8))


def save(how, model):
    """Write two files, with a pause between them, and then rename their folder."""
    draft = FOLDER / "draft"
    draft.mkdir()
    for name in ("model", "optimizer"):
        state = {"weights": model.state_dict(), "disk": SlowDisk()}
        if how == "pickle":
            with open(draft / name, "wb") as file:
                pickle.dump(state, file)
        elif how == "dcp":
            import torch.distributed.checkpoint as dcp

            dcp.save(state, checkpoint_id=draft / name, no_dist=True)
        elif how == "transformers":
            pretrained().save_pretrained(draft / name)
        else:
            torch.save(state, draft / name)
        wait(0.1)
    draft.rename(FOLDER / "last")


def hold(model):
    kind, _, how = TROUBLE.partition(":")
    if kind == "save" and RANK == 0:
        if how == "thread":
            threading.Thread(target=save, args=(how, model)).start()
        else:
            save(how, model)
        return
    if kind == "chatter":
        sys.stdout.write(("x" * 999 + "\n") * 6000)
    (FOLDER / f"held-{RANK}").touch()
    if kind == "raises" and RANK == 1:
        wait(during="calm")
        raise ValueError("planted")
    wait()


class SlowRows(Rows):
    def __init__(self):
        super().__init__(80)
        self.is_cold = False

    def __getitem__(self, index):
        if self.is_cold:
            self.is_cold = False
            wait(SLOW_S)
        return super().__getitem__(index)


class Stream(IterableDataset):
    """The same rows from an iterator that hides its place, so the resume reads them again."""

    def __init__(self, rows, sampler):
        self.rows, self.sampler = rows, sampler

    def __iter__(self):
        for index in numpy.nditer(numpy.array(list(self.sampler))):
            if (GENERATION, RANK) == (2, 1) and not (FOLDER / "is back").exists():
                wait(SLOW_S)
            yield self.rows[int(index)]


@record
def main():
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    data = SlowRows()
    sampler = DistributedSampler(data, seed=3)
    loader = DataLoader(data, batch_size=4, sampler=sampler)
    if TROUBLE == "back:slow":
        loader = DataLoader(Stream(data, sampler), batch_size=4)
    model = DistributedDataParallel(net())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    log = open(FOLDER / f"log-{RANK}.bin", "wb", buffering=0)  # noqa: SIM115
    step = 0
    for epoch in range(3):
        sampler.set_epoch(epoch)
        if epoch == 1 and (TROUBLE == "slow batch" or (TROUBLE == "dead loader" and (GENERATION, RANK) == (1, 1))):
            data.is_cold = True
        if TROUBLE == "back:hangs" and (GENERATION, RANK) == (2, 1):
            wait()
        for x, y in loader:
            torch.nn.functional.cross_entropy(model(x), y).backward()
            if TROUBLE.startswith("back:") and (GENERATION, RANK) == (2, 1):
                after_the_restore(step)
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            log.write(b"step\n")
            time.sleep(0.03)  # so that the newest steps are captured
            if TROUBLE and TROUBLE != "dead loader" and (GENERATION, step) == (1, 14):
                hold(model.module)
            if (GENERATION, step) == (2, 20):
                wait(during="gate")
    dist.barrier()
    finish(model.module, optimizer, step)


def after_the_restore(step):
    restored = int(os.environ["LMRES_RESUME_STEP"])
    (FOLDER / "is back").touch()
    if (TROUBLE, step) == ("back:first step hangs", restored):
        wait()
    if (TROUBLE, step) == ("back:first step raises", restored):
        raise ValueError("planted")


main()
