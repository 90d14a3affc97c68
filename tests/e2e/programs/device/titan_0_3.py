"""The trainer of ``graphed_torchtitan.py`` for TorchTitan 0.3. Step 1 is eager, and step 2 captures the graph."""

from dataclasses import dataclass

import torch
from common import pace
from torch.utils.data import IterableDataset
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.config.configs import ParallelismConfig, TrainingConfig
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer
from torchtitan_on_device import LENGTH, ROWS, WORDS, Words, plant_nan, shrink


class Text(IterableDataset):
    def __init__(self, rank):
        self.rank, self.row = rank, 0

    def __iter__(self):
        while True:
            self.row += 1
            words = torch.randint(
                WORDS, (LENGTH + 1,), generator=torch.Generator().manual_seed(self.row * 8 + self.rank)
            )
            yield {"input": words[:-1], "positions": torch.arange(LENGTH)}, words[1:]

    def state_dict(self):
        return {"row": self.row}

    def load_state_dict(self, state):
        self.row = state["row"]


class Loader(ParallelAwareDataloader):
    @dataclass(kw_only=True, slots=True)
    class Config(ParallelAwareDataloader.Config):
        pass

    def __init__(self, config, *, dp_world_size, dp_rank, local_batch_size, **_):
        super().__init__(Text(dp_rank), dp_rank, dp_world_size, batch_size=local_batch_size)


class PacedTrainer(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def train_step(self, batches):
        plant_nan(self.model_parts[0], self.step)
        super().train_step(batches)
        pace(self.step)


def build(options):
    given = llama3_debugmodel()
    shrink(given.model_spec.model, options.layers)
    given.loss.num_chunks, given.loss.loss_fn.global_vocab_size = 2, WORDS
    config = PacedTrainer.Config(
        model_spec=given.model_spec,
        loss=given.loss,
        optimizer=given.optimizer,
        lr_scheduler=given.lr_scheduler,
        tokenizer=Words.Config(),
        dataloader=Loader.Config(),
        training=TrainingConfig(
            local_batch_size=ROWS, seq_len=LENGTH, steps=options.steps, disable_cuda_graphs=options.eager
        ),
        parallelism=ParallelismConfig(spmd_backend="partial_dtensor"),  # the default needs a newer torch than 2.13
    )
    config.checkpoint.enable, config.checkpoint.interval = options.checkpoints, 4
    return config


def results(trainer):
    """Return what has the model and counts the tokens, the optimizers, and the step."""
    return trainer, trainer.optimizers.optimizers, trainer.step
