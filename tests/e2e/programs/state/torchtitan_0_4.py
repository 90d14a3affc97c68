"""The trainer of ``with_torchtitan.py`` for TorchTitan 0.4, whose data loader is that of Grain."""

import sys
from dataclasses import dataclass

import numpy as np
from common import pace
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader, SingleDatasetConfig
from torchtitan.components.data.dataset import TextSequence
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import AdamW, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.components.optim.ema import EMA
from torchtitan.config import TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.llama3 import build_model_config
from torchtitan.trainer import Trainer
from torchtitan_on_cpu import LENGTH, ROWS, Words


class Text:
    def build(self):
        return self

    def __len__(self):
        return 40

    def __getitem__(self, index):
        words = np.random.default_rng(index).integers(256, size=LENGTH + 1)
        return TextSequence(input_ids=words[:-1], labels=words[1:])


class PacedTrainer(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def train_step(self, batches):
        super().train_step(batches)
        if "--count" in sys.argv:
            self.count = getattr(self, "count", 0) + 1
        pace(self.engine.num_completed_steps)


def build(args):
    parallelism = ParallelismConfig(data_parallel_replicate_degree=args.replicas, tensor_parallel_degree=args.tensor)
    model = build_model_config("debugmodel", seq_len=LENGTH, attn_backend="flex", parallelism=parallelism)
    model.layers = model.layers[:2]
    config = PacedTrainer.Config(
        model=model,
        loss=ChunkedLossWrapper.Config(num_chunks=2, loss_fn=CrossEntropyLoss.Config(global_vocab_size=2048)),
        optim=Optim.Config(
            optimizer=OptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*")]),
            lr_scheduler=LRSchedulersContainer.Config(warmup_steps=2, decay_ratio=0.8),
            ema=EMA.Config(decays=[0.9]) if args.ema else None,
        ),
        activation_remat=None,
        tokenizer=Words.Config(),
        dataloader=GrainDataLoader.Config(
            dataset=ConcatThenSplitPackingConfig(dataset=SingleDatasetConfig(source=Text()))
        ),
        dump_folder=args.folder or "outputs",
        checkpointer=CheckpointManager.Config(interval=4) if args.folder else None,
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=ROWS * LENGTH,
            max_context_length=LENGTH,
            steps=args.steps,
            mixed_precision_param="float32",
            disable_cuda_graphs=True,
        ),
        parallelism=parallelism,
    )
    config.debug.seed = 1
    return config.build()


def results(trainer):
    """Return what has the model and counts the tokens, the optimizers, and the step."""
    engine = trainer.engine
    averages = engine.optim.ema.optimizers if engine.optim.ema is not None else []
    return engine, [*engine.optim.optimizers.optimizers, *averages], engine.num_completed_steps
