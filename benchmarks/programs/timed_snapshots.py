"""Train a narrow model with the structure of Llama under FSDP2, and time its snapshots.

Each step prints the line of ``lmres/drill/program.py``, followed by the number of sealed snapshots and the processor
time in seconds that the training thread has spent on snapshots so far. The ``life`` line ends with the folder from
which ``lmres`` was imported.
"""

import argparse
import itertools
import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard
from torch.nn import functional

import lmres
from lmres.adapters.runtime.reporter import Reporter
from lmres.adapters.snapshots.collection import StateCollection
from lmres.adapters.snapshots.writer import SnapshotWriter

VOCABULARY, LENGTH, WIDTH, HEADS = 128, 16, 32, 4


class SnapshotTimer:
    """Counts the snapshots, and adds up the thread's processor time in the methods that start, check and seal them."""

    def __init__(self) -> None:
        self.count = 0
        self.spent_s = 0.0
        self._is_timing = False
        for name in ("capture", "seal_if_done", "seal"):
            setattr(SnapshotWriter, name, self._timed(getattr(SnapshotWriter, name)))
        StateCollection._check_gradients = self._timed(StateCollection._check_gradients)
        Reporter.report_snapshot = self._counted(Reporter.report_snapshot)

    def _timed(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*args: Any, **kwargs: Any) -> Any:
            if self._is_timing:
                return method(*args, **kwargs)
            self._is_timing = True
            start_s = time.thread_time()
            try:
                return method(*args, **kwargs)
            finally:
                self.spent_s += time.thread_time() - start_s
                self._is_timing = False

        return timed

    def _counted(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def counted(*args: Any, **kwargs: Any) -> Any:
            self.count += 1
            return method(*args, **kwargs)

        return counted


class Attention(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.wq, self.wk, self.wv, self.wo = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))

    def forward(self, x: Tensor) -> Tensor:
        q, k, v = (layer(x).unflatten(-1, (HEADS, -1)).transpose(1, 2) for layer in (self.wq, self.wk, self.wv))
        mixed = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        output: Tensor = self.wo(mixed.transpose(1, 2).flatten(2))
        return output


class FeedForward(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.w1 = nn.Linear(WIDTH, 4 * WIDTH, bias=False)
        self.w2 = nn.Linear(4 * WIDTH, WIDTH, bias=False)
        self.w3 = nn.Linear(WIDTH, 4 * WIDTH, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.w2(functional.silu(self.w1(x)) * self.w3(x))
        return output


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_norm, self.attention = nn.RMSNorm(WIDTH), Attention()
        self.ffn_norm, self.feed_forward = nn.RMSNorm(WIDTH), FeedForward()

    def forward(self, x: Tensor) -> Tensor:
        x = x + self.attention(self.attention_norm(x))
        update: Tensor = self.feed_forward(self.ffn_norm(x))
        return x + update


class Llama(nn.Module):
    def __init__(self, layers: int) -> None:
        super().__init__()
        self.embeddings = nn.Embedding(VOCABULARY, WIDTH)
        self.layers = nn.ModuleList(Block() for _ in range(layers))
        self.norm, self.output = nn.RMSNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        h = self.embeddings(tokens)
        for layer in self.layers:
            h = layer(h)
        logits: Tensor = self.output(self.norm(h))
        return logits


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--layers", type=int, required=True)
    options = parser.parse_args()
    print("life", os.environ["RANK"], os.getpid(), time.time(), Path(lmres.__file__).parents[1], flush=True)

    timer = SnapshotTimer()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = Llama(options.layers)
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    torch.manual_seed(1 + dist.get_rank())
    for step in itertools.count(1):
        optimizer.zero_grad()
        tokens = torch.randint(VOCABULARY, (2, LENGTH + 1))
        functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten()).backward()
        optimizer.step()
        print("step", step, os.getpid(), time.time(), timer.count, timer.spent_s, flush=True)


if __name__ == "__main__":
    main()
