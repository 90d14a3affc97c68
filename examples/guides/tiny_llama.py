"""A configuration for TorchTitan 0.3 that downloads nothing: a Llama of two layers, sharded with FSDP2, learns the
characters of Python's standard library."""

from collections.abc import Iterator
from dataclasses import dataclass

import torch
from char_lm import Windows, read_text
from torch import Tensor
from torch.utils.data import IterableDataset
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.config.configs import ParallelismConfig, TrainingConfig
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer
from torchtitan_on_cpu import LENGTH, ROWS, Words


class Text(IterableDataset):
    """The windows of one rank, without an end. Like TorchTitan's own data sets, it can save its position."""

    def __init__(self, rank: int, ranks: int) -> None:
        self.windows, self.position, self.stride = Windows(read_text(400_000), LENGTH), rank, ranks

    def __iter__(self) -> Iterator[tuple[dict[str, Tensor], Tensor]]:
        while True:
            characters, following = self.windows[self.position % len(self.windows)]
            self.position += self.stride
            yield {"input": characters, "positions": torch.arange(LENGTH)}, following

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class Loader(ParallelAwareDataloader):
    @dataclass(kw_only=True, slots=True)
    class Config(ParallelAwareDataloader.Config):
        pass

    def __init__(self, config: Config, *, dp_world_size: int, dp_rank: int, local_batch_size: int, **_: object) -> None:
        super().__init__(Text(dp_rank, dp_world_size), dp_rank, dp_world_size, batch_size=local_batch_size)


def two_layers() -> Trainer.Config:
    config = llama3_debugmodel()
    config.model_spec.model.layers = config.model_spec.model.layers[:2]
    config.loss.num_chunks = 2
    config.tokenizer = Words.Config()
    config.dataloader = Loader.Config()
    config.training = TrainingConfig(local_batch_size=ROWS, seq_len=LENGTH, steps=1_000_000)
    config.parallelism = ParallelismConfig(spmd_backend="partial_dtensor")  # the default fails with torch 2.13
    config.metrics.log_freq = 10
    config.debug.seed = 0
    return config
