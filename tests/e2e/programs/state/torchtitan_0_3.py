"""The trainer of ``with_torchtitan.py`` for TorchTitan 0.3, whose data loader is that of torchdata."""

import sys
from dataclasses import dataclass

import torch
from common import pace
from torch.utils.data import IterableDataset
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.config.configs import ParallelismConfig, TrainingConfig
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer
from torchtitan_on_cpu import LENGTH, ROWS, Words


class Text(IterableDataset):
    def __init__(self, rank):
        self.rank = rank

    def __iter__(self):
        made = torch.Generator().manual_seed(self.rank)
        while True:
            words = torch.randint(256, (LENGTH + 1,), generator=made)
            yield {"input": words[:-1], "positions": torch.arange(LENGTH)}, words[1:]


class NumberedText(IterableDataset):
    """If it is forgetful, its rows depend on a number that is not in its state."""

    def __init__(self, rank, is_forgetful):
        self.rank, self.is_forgetful, self.row = rank, is_forgetful, 0

    def __iter__(self):
        first = self.row if self.is_forgetful else 0
        while True:
            self.row += 1
            made = torch.Generator().manual_seed((self.row - first) * 8 + self.rank)
            words = torch.randint(256, (LENGTH + 1,), generator=made)
            yield {"input": words[:-1], "positions": torch.arange(LENGTH)}, words[1:]

    def state_dict(self):
        return {"row": self.row}

    def load_state_dict(self, state):
        self.row = state["row"]


class Loader(ParallelAwareDataloader):
    @dataclass(kw_only=True, slots=True)
    class Config(ParallelAwareDataloader.Config):
        data: str | None = None

    def __init__(self, config, *, dp_world_size, dp_rank, local_batch_size, **_):
        is_forgetful = config.data == "forgetful" and dp_rank == dp_world_size - 1
        text = NumberedText(dp_rank, is_forgetful) if config.data else Text(dp_rank)
        super().__init__(text, dp_rank, dp_world_size, batch_size=local_batch_size, num_workers=config.num_workers)


class PacedTrainer(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def train_step(self, batches):
        super().train_step(batches)
        if "--count" in sys.argv:
            self.count = getattr(self, "count", 0) + 1
        pace(self.step)


def build(args, optimizer=None):
    given = llama3_debugmodel()
    given.model_spec.model.layers = given.model_spec.model.layers[:2]
    given.loss.num_chunks = 2
    config = PacedTrainer.Config(
        model_spec=given.model_spec,
        loss=given.loss,
        optimizer=optimizer or given.optimizer,
        lr_scheduler=given.lr_scheduler,
        activation_checkpoint=None,
        tokenizer=Words.Config(),
        dataloader=Loader.Config(data=args.data, num_workers=args.workers),
        dump_folder=args.folder or "outputs",
        training=TrainingConfig(
            local_batch_size=ROWS,
            seq_len=LENGTH,
            steps=args.steps,
            mixed_precision_param="float32",
            disable_cuda_graphs=True,
        ),
        parallelism=ParallelismConfig(
            data_parallel_replicate_degree=args.replicas,
            tensor_parallel_degree=args.tensor,
            spmd_backend="partial_dtensor",
        ),
    )
    config.validator.enable = False
    config.checkpoint.enable = args.folder is not None
    config.checkpoint.interval = 4
    config.debug.seed = 1
    return config.build()


def results(trainer):
    """Return what has the model and counts the tokens, the optimizers, and the step."""
    return trainer, trainer.optimizers.optimizers, trainer.step
