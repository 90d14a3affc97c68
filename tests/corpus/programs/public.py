"""What the programs of public trainers share. A hook counts their steps, since their loops stay as they are.

Each program makes its data unless it finds them, and trains for three epochs of 20 steps.
"""

import os
import runpy
import sys
import tempfile
import traceback

import cpu_builds  # noqa: F401
import numpy as np
import offline  # noqa: F401
import torch
from fault import after_step, digest, result
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook

TOKENS = np.random.default_rng(0).integers(2, 64, (80, 16))
IDLE_STEPS = 0
stepped = {}


def steps_of(optimizer):
    return int(next(iter(optimizer.state.values()))["step"]) - IDLE_STEPS


def on_step(optimizer, *_):
    stepped["optimizer"] = optimizer
    # To get the state of a new optimizer, torch's checkpoints make an idle step.
    if not any(frame.f_code.co_name == "_init_optim_state" for frame, _ in traceback.walk_stack(None)):
        after_step(steps_of(optimizer))


register_optimizer_step_post_hook(on_step)


def finish(*more):
    """Print the line that is compared: the trained parameters, the steps, and the moments."""
    optimizer = stepped["optimizer"]
    trained = [each for group in optimizer.param_groups for each in group["params"] if each in optimizer.state]
    moments = digest(optimizer.state[each]["exp_avg"] for each in trained)
    result(nn.ParameterList(trained), steps_of(optimizer), moments, *more)


def run_module(name, arguments):
    """Run ``python -m NAME ARGUMENTS`` in this process."""
    sys.argv[1:] = arguments.split()
    try:
        runpy.run_module(name, run_name="__main__", alter_sys=True)
    except SystemExit as end:
        if end.code:
            raise
    finish()


def small_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(64, 16), nn.Dropout(0.1), nn.Linear(16, 64))


def loss_of(logits, tokens):
    return nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), tokens[:, 1:].flatten())


def small_loop(loader):
    """For the libraries that have only data."""
    model = small_model()
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(3):
        for batch in loader:
            optimizer.zero_grad()
            loss_of(model(batch["npy"]), batch["npy"]).backward()
            optimizer.step()
    finish()


def mosaic_stream(folder="data"):
    from streaming import MDSWriter, StreamingDataset

    tempfile.tempdir = os.path.dirname(os.getcwd())  # it never removes its lock files
    if not os.path.exists(folder):
        with MDSWriter(out=folder, columns={"npy": "ndarray:int64"}, size_limit=2000) as writer:
            for tokens in TOKENS:
                writer.write({"npy": tokens})
    return StreamingDataset(local=folder, batch_size=4, shuffle=True, shuffle_block_size=32, num_canonical_nodes=1)


def tar_shards(fields_of):
    """Return the pattern of four shards for webdataset. ``fields_of`` makes a sample of tokens."""
    from webdataset import ShardWriter

    if not os.path.exists("data"):
        os.mkdir("data")
        with ShardWriter("data/%d.tar", maxcount=20, mtime=0, verbose=0) as writer:
            for number, tokens in enumerate(TOKENS):
                writer.write({"__key__": str(number), **fields_of(tokens)})
    return "data/{0..3}.tar"
