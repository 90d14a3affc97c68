"""A small Llama with TorchTitan's default settings: FSDP2, bf16, selective activation checkpointing and a fused AdamW.

``--tensor``, ``--replicas``, ``--context``, ``--pipeline`` and ``--experts`` set the degrees of parallelism. With
``--experts`` the model is DeepSeek-V3, and with ``--chunks 2`` the pipeline is interleaved. With ``--folder`` all ranks
write TorchTitan's own checkpoints there. From 0.4 on, ``--ema`` keeps an average of the weights. With ``--count`` the
trainer has a counter that is not in its state. In 0.3, ``--data`` chooses a dataset with a ``whole`` state, or one that
is ``forgetful``, and ``--workers`` read it."""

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
    options.add_argument("--context", type=int, default=1)
    options.add_argument("--pipeline", type=int, default=1, help="0.3 would need a newer torch than 2.13")
    options.add_argument("--chunks", type=int, default=1)
    options.add_argument("--experts", type=int, default=1)
    options.add_argument("--muon", action="store_true")
    options.add_argument(
        "--recipe",
        action="store_true",
        help="full activation checkpointing, asynchronous checkpoints, the profiler and TensorBoard",
    )
    options.add_argument("--no-cuda-graphs", action="store_true", help="for quorum mode")
    options.add_argument("--steps", type=int, default=12)
    options.add_argument("--folder")
    options.add_argument("--validate", action="store_true", help="in every tenth step; from 0.4 on")
    options.add_argument("--ema", action="store_true")
    options.add_argument("--count", action="store_true")
    options.add_argument("--data", choices=["whole", "forgetful"])
    options.add_argument("--workers", type=int, default=0)
    options.add_argument("--defer", action="store_true", help="let lmres defer checkpoint reads, as for a large model")
    return options.parse_args(words)


def main():
    options = parse()
    if options.defer and (deferred_reads := sys.modules.get("lmres.autoresume.resume.checkpoint_reads.deferred_reads")):
        deferred_reads.MIN_MEAN_BYTES = 0
    trainer = version.build(options)
    trainer.train()
    owner, optimizers, step = version.results(trainer)
    held = [tensor for part in owner.model_parts for tensor in (*part.parameters(), *part.buffers())]
    held += tree_leaves([list(each.state.values()) for each in optimizers])
    held = [torch.nn.Parameter(t.to_local() if isinstance(t, DTensor) else t, requires_grad=False) for t in held]
    finish(torch.nn.ParameterList(held), torch.optim.SGD(held), step, owner.ntokens_seen)
    trainer.close()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
