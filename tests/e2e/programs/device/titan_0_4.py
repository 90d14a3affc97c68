"""The trainer of ``graphed_torchtitan.py`` for TorchTitan 0.4. Steps 1 and 2 are eager, and step 3 captures."""

from dataclasses import dataclass

import numpy as np
from common import pace
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader, SingleDatasetConfig
from torchtitan.components.data.dataset import TextSequence
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import AdamW, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.config import TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.distributed.cuda_graph import cuda_graph_manager
from torchtitan.models.llama3 import build_model_config
from torchtitan.trainer import Trainer
from torchtitan_on_device import LENGTH, ROWS, WORDS, Words, plant_nan, shrink


class Text:
    def build(self):
        return self

    def __len__(self):
        return 40

    def __getitem__(self, index):
        words = np.random.default_rng(index).integers(WORDS, size=LENGTH + 1)
        return TextSequence(input_ids=words[:-1], labels=words[1:])


class PacedTrainer(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def train_step(self, batches):
        plant_nan(self.engine.model_parts[0], self.engine.num_completed_steps + 1)
        super().train_step(batches)
        pace(self.engine.num_completed_steps)


def build(options):
    if options.never_capture:
        cuda_graph_manager.capture_allowed = False
    parallelism = ParallelismConfig()
    model = build_model_config("debugmodel", seq_len=LENGTH, attn_backend="flex", parallelism=parallelism)
    shrink(model, options.layers)
    return PacedTrainer.Config(
        model=model,
        loss=ChunkedLossWrapper.Config(num_chunks=2, loss_fn=CrossEntropyLoss.Config(global_vocab_size=WORDS)),
        optim=Optim.Config(
            optimizer=OptimizersContainer.Config(optimizers=[AdamW.Config(pattern=".*")]),
            lr_scheduler=LRSchedulersContainer.Config(warmup_steps=2, decay_ratio=0.8),
            enable_cuda_graph=options.optimizer_graph,
        ),
        tokenizer=Words.Config(),
        dataloader=GrainDataLoader.Config(
            dataset=ConcatThenSplitPackingConfig(dataset=SingleDatasetConfig(source=Text()))
        ),
        checkpointer=CheckpointManager.Config(interval=4) if options.checkpoints else None,
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=ROWS * LENGTH,
            max_context_length=LENGTH,
            steps=options.steps,
            disable_cuda_graphs=options.eager,
        ),
        parallelism=parallelism,
    )


def results(trainer):
    """Return what has the model and counts the tokens, the optimizers, and the step."""
    engine = trainer.engine
    return engine, engine.optim.optimizers.optimizers, engine.num_completed_steps
