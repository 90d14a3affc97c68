"""TorchTitan 0.3 with its own option for torchft, and the notes of ``quorum_managed.py``."""

import hashlib
import json
import os
import sys
from dataclasses import dataclass, fields
from pathlib import Path

import torch
import torch.distributed as dist
from torchtitan_on_cpu import LENGTH, ROWS, Words

# isort: split
from torchtitan.config.configs import ParallelismConfig, TrainingConfig
from torchtitan.experiments.torchft.config.job_config import FaultTolerance
from torchtitan.experiments.torchft.llama3.config_registry import llama3_torchft_debugmodel
from torchtitan.experiments.torchft.trainer import FaultTolerantTrainer
from torchtitan_0_3 import Loader

out, replica = Path(sys.argv[1]), int(os.environ["REPLICA_GROUP_ID"])


class NotingTrainer(FaultTolerantTrainer):
    @dataclass(kw_only=True, slots=True)
    class Config(FaultTolerantTrainer.Config):
        pass

    is_over = False

    def train_step(self, batches):
        super().train_step(batches)
        manager, optimizer = self.ft_manager.manager, self.optimizers.optimizers[0]
        state = b"".join(p.to_local().detach().numpy().tobytes() for p in self.model_parts[0].parameters())
        note = {"step": self.step, "pid": os.getpid(), "digest": hashlib.sha256(state).hexdigest()[:12]}
        note |= {"updates": int(next(iter(optimizer.state.values()))["step"]), "replicas": manager.num_participants()}
        with open(out / f"{dist.get_rank() + replica * dist.get_world_size()}.jsonl", "a") as notes:
            notes.write(json.dumps(note) + "\n")
        is_over = torch.tensor(float((out / "stop").exists()))
        dist.all_reduce(is_over)
        manager.allreduce(is_over).wait()
        self.is_over = bool(is_over)

    def should_continue_training(self):
        return not self.is_over


given = llama3_torchft_debugmodel()
given.model_spec.model.layers = given.model_spec.model.layers[:2]
config = NotingTrainer.Config(**{each.name: getattr(given, each.name) for each in fields(given)})
config.tokenizer, config.dataloader, config.dump_folder = Words.Config(), Loader.Config(data="whole"), str(out / "dump")
config.training = TrainingConfig(
    local_batch_size=ROWS, seq_len=LENGTH, steps=10**6, mixed_precision_param="float32", disable_cuda_graphs=True
)
config.parallelism = ParallelismConfig(spmd_backend="partial_dtensor")
config.fault_tolerance = FaultTolerance(enable=True, replica_id=replica, group_size=2)
config.activation_checkpoint, config.profiler.enable_profiling = None, False
config.checkpoint.enable, config.checkpoint.interval = True, 10**6
config.comm.train_timeout_seconds = 300
trainer = config.build()
trainer.train()
trainer.close()
dist.destroy_process_group()
