"""A small Llama with TorchTitan: FSDP2, also with ``--tensor 2`` or ``--replicas 2``. Clipping, a schedule. With
``--folder`` its own checkpoints, which all ranks write there. From 0.4 on, ``--ema`` keeps an average of the
weights. With ``--count`` the trainer has a counter that is not in its state. In 0.3, ``--data`` chooses a dataset with
a ``whole`` state, or one that is ``forgetful``, and ``--workers`` read it."""

import argparse
import importlib
import sys

import torch
import torch.distributed as dist
from common import finish
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_leaves
from torchtitan_on_cpu import IS_0_3

version = importlib.import_module("torchtitan_0_3" if IS_0_3 else "torchtitan_0_4")


def parse(words=None):
    options = argparse.ArgumentParser()
    options.add_argument("--tensor", type=int, default=1)
    options.add_argument("--replicas", type=int, default=1)
    options.add_argument("--steps", type=int, default=12)
    options.add_argument("--folder")
    options.add_argument("--ema", action="store_true")
    options.add_argument("--count", action="store_true")
    options.add_argument("--data", choices=["whole", "forgetful"])
    options.add_argument("--workers", type=int, default=0)
    options.add_argument("--defer", action="store_true", help="let lmres defer checkpoint reads, as for a large model")
    return options.parse_args(words)


def main():
    options = parse()
    if options.defer and (deferred_reads := sys.modules.get("lmres.adapters.resume.deferred_reads")):
        deferred_reads.MIN_MEAN_BYTES = 0
    trainer = version.build(options)
    trainer.train()
    owner, optimizers, step = version.results(trainer)
    held = [*owner.model_parts[0].parameters(), *tree_leaves([list(each.state.values()) for each in optimizers])]
    held = [torch.nn.Parameter(t.to_local() if isinstance(t, DTensor) else t, requires_grad=False) for t in held]
    finish(torch.nn.ParameterList(held), torch.optim.SGD(held), step, owner.ntokens_seen)
    trainer.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
