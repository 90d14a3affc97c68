"""The trainer of ``with_torchtitan.py`` with two replicas and the options in ``OPTIONS``. Each rank notes every step.
It ends when there is a file ``stop``. It saves a checkpoint after a step if there is a file ``save``."""

import hashlib
import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from common import bits
from with_torchtitan import parse, version

out = Path(sys.argv[1])


class NotingTrainer(version.PacedTrainer):
    is_told_to_stop = False

    def train_step(self, batches):
        super().train_step(batches)
        owner, _, step = version.results(self)
        state = b"".join(bits(each.to_local()) for each in owner.model_parts[0].parameters())
        note = {"step": step, "pid": os.getpid(), "digest": hashlib.sha256(state).hexdigest()}
        with (out / f"{dist.get_rank()}.jsonl").open("a") as notes:
            notes.write(json.dumps(note) + "\n")
        told = torch.tensor([int((out / name).exists()) for name in ("stop", "save")])
        dist.all_reduce(told, dist.ReduceOp.MAX)
        self.is_told_to_stop, saves = told.tolist()
        owner.checkpointer.interval = 1 if saves else 10**6

    def should_continue_training(self):
        return not self.is_told_to_stop


options = ["--replicas=2", "--no-cuda-graphs", "--steps=100000", f"--folder={out / 'outputs'}"]
trainer = version.build(parse([*options, *os.environ["OPTIONS"].split()]))
trainer.__class__ = NotingTrainer


def note_validation(loss, step, **_):
    with (out / f"validation {dist.get_rank()}.jsonl").open("a") as notes:
        notes.write(json.dumps({"step": step, "loss": float(loss)}) + "\n")


trainer.metrics_processor.log_validation = note_validation
trainer.train()
trainer.close()
dist.destroy_process_group()
