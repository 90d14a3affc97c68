"""The fault-tolerant recipe of TorchTitan 0.3 or 0.4, with the notes of ``quorum_managed.py``.

The recipe trains with streaming DiLoCo. With ``ALGORITHM=hsdp`` it averages gradients instead, which needs its
checkpointer. Otherwise only the sizes, the data and what needs a GPU differ from the recipe.
"""

import hashlib
import json
import os
import sys
from dataclasses import dataclass, fields
from pathlib import Path

import torch
import torch.distributed as dist
from torchtitan_on_cpu import IS_0_3, LENGTH, ROWS, Words

# isort: split
from torchtitan.experiments.torchft.checkpoint import TorchFTCheckpointManager
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer

out, replica = Path(sys.argv[1]), int(os.environ["REPLICA_GROUP_ID"])
is_diloco = os.environ["ALGORITHM"] == "diloco"


class NotingTrainer(FaultTolerantTrainer):
    @dataclass(kw_only=True, slots=True)
    class Config(FaultTolerantTrainer.Config):
        pass

    is_over = False

    def train_step(self, batches):
        engine = self if IS_0_3 else self.engine
        manager, model = engine.ft_manager.manager, engine.model_parts[0]
        step_before = manager.current_step()
        super().train_step(batches)
        if manager.current_step() == step_before:
            return

        if is_diloco:  # the replicas are equal in the fragment that they have just synchronized
            step = manager.current_step()
            model = model.layers["0"] if step % 2 else model.norm
        else:
            step = self.step if IS_0_3 else engine.num_completed_steps
        state = b"".join(p.to_local().detach().numpy().tobytes() for p in model.parameters())
        note = {"step": step, "pid": os.getpid(), "digest": hashlib.sha256(state).hexdigest()[:12]}
        with open(out / f"{dist.get_rank() + replica * dist.get_world_size()}.jsonl", "a") as notes:
            notes.write(json.dumps({**note, "replicas": manager.num_participants()}) + "\n")
        is_over = torch.tensor(float((out / "stop").exists()))
        dist.all_reduce(is_over)
        manager.allreduce(is_over).wait()
        self.is_over = bool(is_over)

    def should_continue_training(self):
        return not self.is_over


def recipe_of_0_3():
    from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel
    from torchtitan_0_3 import Loader

    recipe = llama3_torchft_debugmodel()
    recipe.model_spec.model.layers = recipe.model_spec.model.layers[:2]
    recipe.dataloader = Loader.Config(data="whole")
    recipe.training.local_batch_size, recipe.training.seq_len = ROWS, LENGTH
    recipe.parallelism.spmd_backend = "partial_dtensor"  # the default needs a newer FSDP2 than that of torch 2.13
    recipe.activation_checkpoint = None
    recipe.checkpoint.enable = not is_diloco
    return recipe


def recipe_of_0_4():
    from torchtitan.components.data import ConcatThenSplitPackingConfig, GrainDataLoader, SingleDatasetConfig
    from torchtitan.experiments.torchft.llama3 import build_model_config
    from torchtitan_0_4 import Text
    from torchtitan_recipes.torchft.llama3 import llama3_torchft_replica_0

    recipe = llama3_torchft_replica_0()
    recipe.parallelism.data_parallel_shard_degree = 2
    recipe.model = build_model_config("debugmodel", parallelism=recipe.parallelism, seq_len=LENGTH, attn_backend="flex")
    recipe.model.layers = recipe.model.layers[:2]
    text = SingleDatasetConfig(source=Text())
    recipe.dataloader = GrainDataLoader.Config(dataset=ConcatThenSplitPackingConfig(dataset=text))
    recipe.training.num_tokens_per_microbatch_per_dp_rank, recipe.training.max_context_length = ROWS * LENGTH, LENGTH
    recipe.checkpointer = None if is_diloco else TorchFTCheckpointManager.Config(interval=10)
    return recipe


given = recipe_of_0_3() if IS_0_3 else recipe_of_0_4()
config = NotingTrainer.Config(**{each.name: getattr(given, each.name) for each in fields(given)})
config.tokenizer, config.dump_folder = Words.Config(), str(out / "dump")
config.training.steps, config.training.mixed_precision_param = 10**6, "float32"
config.profiler.enable_profiling = False
config.comm.train_timeout_seconds = 300
config.fault_tolerance.replica_id, config.fault_tolerance.group_size = replica, 2
if not is_diloco:
    config.fault_tolerance.semi_sync_method = None
trainer = config.build()
trainer.train()
trainer.close()
dist.destroy_process_group()
