"""The trainer of ``with_torchtitan.py`` for TorchTitan 0.3, whose data loader is that of torchdata."""

import sys
from dataclasses import dataclass

import torch
from common import pace, plant_wrong_kernel
from torch.utils.data import IterableDataset
from torchtitan.components.dataloader import ParallelAwareDataloader
from torchtitan.components.optimizer import OptimizersContainer, ParamGroupConfig
from torchtitan.config.configs import ParallelismConfig, TrainingConfig
from torchtitan.distributed.activation_checkpoint import FullAC
from torchtitan.distributed.flex_shard import BucketConfig, ComputeLayout, Owned
from torchtitan.distributed.flex_shard.dist_muon import DistMuon
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer
from torchtitan_on_cpu import LENGTH, ROWS, Words

LAYERS = 2
CONTEXT_LENGTH = 256
"""Context parallelism needs a whole block of FlexAttention on each of two ranks."""


class Text(IterableDataset):
    def __init__(self, rank, length):
        self.rank, self.length = rank, length

    def __iter__(self):
        made = torch.Generator().manual_seed(self.rank)
        while True:
            words = torch.randint(256, (self.length + 1,), generator=made)
            yield {"input": words[:-1], "positions": torch.arange(self.length)}, words[1:]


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

    def __init__(self, config, *, dp_world_size, dp_rank, local_batch_size, seq_len, **_):
        is_forgetful = config.data == "forgetful" and dp_rank == dp_world_size - 1
        text = NumberedText(dp_rank, is_forgetful) if config.data else Text(dp_rank, seq_len)
        super().__init__(text, dp_rank, dp_world_size, batch_size=local_batch_size, num_workers=config.num_workers)


class PacedTrainer(Trainer):
    @dataclass(kw_only=True, slots=True)
    class Config(Trainer.Config):
        pass

    def train_step(self, batches):
        super().train_step(batches)
        if "--count" in sys.argv:
            self.count = getattr(self, "count", 0) + 1
        plant_wrong_kernel(self.step)
        pace(self.step)


def muon():
    """Muon for the attention's output projections, and AdamW for the rest."""
    DistMuon._validate_parameter_storage = lambda _: torch.device("cpu")  # it demands CUDA, and uses its streams
    torch.cpu.Stream.__init__ = torch.Tensor.record_stream = lambda *_, **__: None
    names = tuple(f"layers.{layer}.attention.wo.weight" for layer in range(LAYERS))
    layout = ComputeLayout(shardings_by_mesh_axis={"fsdp": Owned()})
    plan = {"bucket_configs": [BucketConfig(patterns=names)], "compute_sharding_by_fqn": dict.fromkeys(names, layout)}
    return OptimizersContainer.Config(
        implementation="foreach",
        param_groups=[
            ParamGroupConfig(pattern=r"wo\.weight", optimizer_name="DistMuon", optimizer_kwargs={"foreach": False}),
            ParamGroupConfig(pattern=".*", optimizer_name="AdamW", optimizer_kwargs={"lr": 8e-4}),
        ],
        optimizer_factory_kwargs_by_name={"DistMuon": plan},
    )


def build(args, optimizer=None):
    given = deepseek_v3_debugmodel() if args.experts > 1 else llama3_debugmodel()
    given.model_spec.model.layers = given.model_spec.model.layers[:LAYERS]
    given.loss.num_chunks = 2
    config = PacedTrainer.Config(
        model_spec=given.model_spec,
        loss=given.loss,
        optimizer=optimizer or (muon() if args.muon else given.optimizer),
        lr_scheduler=given.lr_scheduler,
        tokenizer=Words.Config(),
        dataloader=Loader.Config(data=args.data, num_workers=args.workers),
        dump_folder=args.folder or "outputs",
        training=TrainingConfig(
            local_batch_size=ROWS,
            seq_len=CONTEXT_LENGTH if args.context > 1 else LENGTH,
            steps=args.steps,
            disable_cuda_graphs=args.no_cuda_graphs or args.experts > 1,  # TorchTitan demands it for experts
        ),
        parallelism=ParallelismConfig(
            data_parallel_replicate_degree=args.replicas,
            tensor_parallel_degree=args.tensor,
            context_parallel_degree=args.context,
            expert_parallel_degree=args.experts,
            spmd_backend="partial_dtensor",  # the default needs a newer FSDP2 than that of torch 2.13
        ),
    )
    config.checkpoint.enable = args.folder is not None
    config.checkpoint.interval = 4
    config.debug.seed = 1
    if args.recipe:
        config.activation_checkpoint = FullAC.Config()
        config.checkpoint.async_mode = "async"
        config.metrics.enable_tensorboard = config.profiler.enable_profiling = True
        config.metrics.log_freq, config.profiler.profile_freq = 2, 5
    return config.build()


def results(trainer):
    """Return what has the model and counts the tokens, the optimizers, and the step."""
    return trainer, trainer.optimizers.optimizers, trainer.step
