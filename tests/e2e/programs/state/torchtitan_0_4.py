"""The trainer of ``with_torchtitan.py`` for TorchTitan 0.4, whose data loader is that of Grain."""

import sys
from dataclasses import dataclass

import numpy as np
import torch
import torch.distributed as dist
from common import pace, plant_wrong_kernel
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader, SingleDatasetConfig
from torchtitan.components.data.dataset import TextSequence
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.optim import AdamW, DistMuon, LRSchedulersContainer, Optim, OptimizersContainer
from torchtitan.components.optim.ema import EMA
from torchtitan.components.validator import Validator
from torchtitan.config import TrainingConfig
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.config.transform import ContextParallelTransform
from torchtitan.distributed.activation_remat import FullActivationRematConfig
from torchtitan.distributed.flex_shard import BucketConfig, ComputeLayout, Owned
from torchtitan.models import deepseek_v3, llama3
from torchtitan.models.common.attention import FlexInnerAttention
from torchtitan.models.common.attention.cp_attention import AllGatherKVFlexInnerAttention
from torchtitan.trainer import Trainer
from torchtitan_on_cpu import LENGTH, ROWS, Words

CONTEXT_LENGTH = 256
"""Context parallelism needs a whole block of FlexAttention on each of two ranks."""


def all_to_all(outputs, inputs, group):
    """Gloo exchanges chunks of different sizes only within one tensor."""
    sizes = [len(chunk) for chunk in outputs]
    received = torch.cat(outputs)
    dist.all_to_all_single(received, torch.cat(inputs), sizes, [len(chunk) for chunk in inputs], group=group)
    for output, chunk in zip(outputs, received.split(sizes), strict=True):
        output.copy_(chunk)


def widen(*arguments):
    *operands, dtype = arguments
    return [operand.to(dtype) for operand in operands]


dist.all_to_all = all_to_all
KERNELS = torch.library.Library("aten", "IMPL")  # the CPU cannot multiply bf16 matrices into a float32 result
KERNELS.impl("mm.dtype", lambda *arguments: torch.mm(*widen(*arguments)), "CPU")
KERNELS.impl("addmm.dtype_out", lambda *arguments, **options: torch.addmm(*widen(*arguments), **options), "CPU")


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
        plant_wrong_kernel(self.engine.num_completed_steps)
        pace(self.engine.num_completed_steps)


def muon(layers):
    """Muon for the attention's output projections."""
    torch.Tensor.record_stream = lambda *_: None  # only implemented for CUDA
    names = tuple(f"layers.{layer}.attention.wo.weight" for layer in range(layers))
    layout = ComputeLayout(shardings_by_mesh_axis={"dp_shard": Owned()}, compute_dtype=torch.bfloat16)
    return DistMuon.Config(
        pattern=r"wo\.weight",
        bucket_configs=[BucketConfig(patterns=names)],
        compute_sharding_by_fqn=dict.fromkeys(names, layout),
    )


def build(args):
    microbatches = ROWS if args.pipeline > 1 else 1
    parallelism = ParallelismConfig(
        data_parallel_replicate_degree=args.replicas,
        tensor_parallel_degree=args.tensor,
        context_parallel_degree=args.context,
        expert_parallel_degree=args.experts,
        pipeline_parallel_degree=args.pipeline,
        pipeline_parallel_schedule="Interleaved1F1B" if args.chunks > 1 else "1F1B",
        num_pp_microbatches=microbatches,
    )
    family, layers = deepseek_v3 if args.experts > 1 else llama3, max(2, args.pipeline * args.chunks)
    model = family.build_model_config("debugmodel", seq_len=LENGTH, attn_backend="flex", parallelism=parallelism)
    model.layers = model.layers[:layers]
    if args.context > 1:
        ContextParallelTransform(inner_attention_map={FlexInnerAttention: AllGatherKVFlexInnerAttention}).transform(
            model
        )
    adamw = AdamW.Config(pattern=".*")
    config = PacedTrainer.Config(
        model=model,
        loss=ChunkedLossWrapper.Config(num_chunks=2, loss_fn=CrossEntropyLoss.Config(global_vocab_size=2048)),
        optim=Optim.Config(
            optimizer=OptimizersContainer.Config(optimizers=[muon(layers), adamw] if args.muon else [adamw]),
            lr_scheduler=LRSchedulersContainer.Config(warmup_steps=2, decay_ratio=0.8),
            ema=EMA.Config(decays=[0.9]) if args.ema else None,
        ),
        tokenizer=Words.Config(),
        dataloader=GrainDataLoader.Config(
            dataset=ConcatThenSplitPackingConfig(dataset=SingleDatasetConfig(source=Text()))
        ),
        dump_folder=args.folder or "outputs",
        checkpointer=CheckpointManager.Config(interval=4) if args.folder else None,
        training=TrainingConfig(
            num_tokens_per_microbatch_per_dp_rank=CONTEXT_LENGTH if args.context > 1 else ROWS * LENGTH // microbatches,
            max_context_length=LENGTH,
            steps=args.steps,
            disable_cuda_graphs=args.no_cuda_graphs,
        ),
        parallelism=parallelism,
    )
    config.debug.seed = 1
    if args.validate:
        config.validator = Validator.Config(freq=10, steps=2, dataloader=config.dataloader)
    if args.recipe:
        config.activation_remat = FullActivationRematConfig()
        config.checkpointer.async_mode = "async"
        config.metrics.enable_tensorboard = config.profiler.enable_profiling = True
        config.metrics.log_freq, config.profiler.profile_freq = 2, 5
    return config.build()


def results(trainer):
    """Return what has the model and counts the tokens, the optimizers, and the step."""
    engine = trainer.engine
    averages = engine.optim.ema.optimizers if engine.optim.ema is not None else []
    return engine, [*engine.optim.optimizers.optimizers, *averages], engine.num_completed_steps
