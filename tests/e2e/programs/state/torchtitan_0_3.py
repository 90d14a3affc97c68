"""The trainer of ``with_torchtitan.py`` for TorchTitan 0.3, whose data loader is that of torchdata."""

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
        super().train_step(batches)
        pace(self.step)


def build(args):
    given = llama3_debugmodel()
    given.model_spec.model.layers = given.model_spec.model.layers[:2]
    given.loss.num_chunks = 2
    config = PacedTrainer.Config(
        model_spec=given.model_spec,
        loss=given.loss,
        optimizer=given.optimizer,
        lr_scheduler=given.lr_scheduler,
        activation_checkpoint=None,
        tokenizer=Words.Config(),
        dataloader=Loader.Config(),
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
