"""A trainer with gradient accumulation, an average of the weights, a best metric, epochs and its own checkpoints.

    lmres run -- torchrun --standalone --nproc-per-node=2 own_trainer.py --steps 200

The lines marked ``lmres`` are all that it adds. It trains the model of ``char_lm.py``, on a GPU if there is one.
"""

import argparse
import os
import shutil
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from char_lm import CharModel, Windows, read_text
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_state_dict,
    set_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import lmres  # lmres

ACCUMULATION = 2
LENGTH = 32
HELD_OUT = 512


@dataclass
class Progress:
    step: int = 0
    epoch: int = 0
    tokens: int = 0
    best_loss: float = float("inf")


class Average:
    """An exponential moving average of a model's weights."""

    def __init__(self, model: nn.Module) -> None:
        self.weights = dict(model.named_parameters())
        self.values = {name: weight.detach().clone() for name, weight in self.weights.items()}

    @torch.no_grad()
    def update(self) -> None:
        for name, weight in self.weights.items():
            self.values[name].lerp_(weight, 0.1)

    @torch.no_grad()
    def swap(self) -> None:
        """Exchange the model's weights with their averages."""
        for name, weight in self.weights.items():
            trained = weight.clone()
            weight.copy_(self.values[name])
            self.values[name].copy_(trained)

    def state_dict(self) -> dict[str, Tensor]:
        return self.values

    @torch.no_grad()
    def load_state_dict(self, state: dict[str, Tensor]) -> None:
        for name, value in self.values.items():
            value.copy_(state[name])


class Trainer:
    def __init__(self, arguments: argparse.Namespace, device: str) -> None:
        self.arguments = arguments
        self.device = device
        text = read_text(arguments.characters)
        self.held_out = text[-HELD_OUT:].view(-1, LENGTH)
        windows = Windows(text[:-HELD_OUT], LENGTH)
        self.sampler: DistributedSampler[Any] = DistributedSampler(windows)
        self.loader = DataLoader(windows, batch_size=16 * ACCUMULATION, sampler=self.sampler, drop_last=True)
        self.model: nn.Module = CharModel(128).to(device)
        if arguments.ddp:
            self.model = DistributedDataParallel(self.model)
        else:
            fully_shard(self.model, mesh=init_device_mesh(device, (dist.get_world_size(),)))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=3e-3)
        self.scheduler = torch.optim.lr_scheduler.LinearLR(self.optimizer, 0.1, total_iters=100)
        self.average = Average(self.model)
        self.progress = Progress()

    def fit(self) -> None:
        progress = self.progress
        self.load_checkpoint()
        session = lmres.session()  # lmres: None if the program runs without it
        if session:  # lmres
            session.add_state("loader", self.loader)  # lmres
            session.add_state("average", self.average)  # lmres
            session.add_state("progress", progress)  # lmres
            progress.step = session.restore(progress.step)  # lmres

        while progress.step < self.arguments.steps:
            self.sampler.set_epoch(progress.epoch)
            for characters, following in self.loader:
                self.train_step(characters, following)
                if progress.step % self.arguments.evaluate_every == 0:
                    self.evaluate()
                if session:  # lmres
                    session.end_step(progress.step)  # lmres
                if progress.step == self.arguments.steps:
                    return
            progress.epoch += 1
            self.save_checkpoint()

    def loss(self, characters: Tensor, following: Tensor) -> Tensor:
        logits = self.model(characters.to(self.device))
        return cross_entropy(logits.flatten(0, 1), following.to(self.device).flatten())

    def train_step(self, characters: Tensor, following: Tensor) -> None:
        for inputs, targets in zip(characters.chunk(ACCUMULATION), following.chunk(ACCUMULATION), strict=True):
            loss = self.loss(inputs, targets)
            (loss / ACCUMULATION).backward()
        self.optimizer.step()
        self.scheduler.step()
        self.optimizer.zero_grad()
        self.average.update()
        self.progress.step += 1
        self.progress.tokens += characters.numel() * dist.get_world_size()
        if dist.get_rank() == 0 and self.progress.step % 10 == 0:
            print(f"step {self.progress.step:4d}  loss {loss.item():.3f}  tokens {self.progress.tokens}", flush=True)

    @torch.no_grad()
    def evaluate(self) -> None:
        """Evaluate the averaged weights, and save them if they are the best so far."""
        self.average.swap()
        loss = self.loss(self.held_out[:, :-1], self.held_out[:, 1:]).item()
        if isinstance(self.model, FSDPModule):
            self.model.reshard()
        if loss < self.progress.best_loss:
            self.progress.best_loss = loss
            weights = get_model_state_dict(self.model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
            if dist.get_rank() == 0:
                self.arguments.out.mkdir(parents=True, exist_ok=True)
                torch.save(weights, self.arguments.out / "best.pt")
        self.average.swap()

    def checkpoint_contents(self) -> dict[str, Any]:
        model, optimizer = get_state_dict(self.model, self.optimizer)
        return {
            "model": model,
            "optimizer": optimizer,
            "scheduler": self.scheduler.state_dict(),
            "average": self.average.state_dict(),
            "progress": asdict(self.progress),
        }

    def checkpoints(self) -> list[Path]:
        """Return the complete checkpoints, the newest last."""
        return sorted(path.parent for path in self.arguments.out.glob("epoch-*/.metadata"))

    def save_checkpoint(self) -> None:
        dcp.save(self.checkpoint_contents(), checkpoint_id=self.arguments.out / f"epoch-{self.progress.epoch:06d}")
        if dist.get_rank() == 0:
            for outdated in self.checkpoints()[:-2]:
                shutil.rmtree(outdated)

    def load_checkpoint(self) -> None:
        if not self.checkpoints():
            return
        contents = self.checkpoint_contents()
        dcp.load(contents, checkpoint_id=self.checkpoints()[-1])
        set_state_dict(
            self.model, self.optimizer, model_state_dict=contents["model"], optim_state_dict=contents["optimizer"]
        )
        self.scheduler.load_state_dict(contents["scheduler"])
        vars(self.progress).update(contents["progress"])


def main() -> Trainer:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps (default 200)")
    parser.add_argument("--evaluate-every", type=int, default=50, metavar="N", help="steps between two evaluations")
    parser.add_argument("--characters", type=int, default=400_000, help="characters of text to read")
    parser.add_argument("--ddp", action="store_true", help="replicate the model with DDP, instead of FSDP2")
    parser.add_argument("--out", type=Path, default=Path("out"), help="the folder for checkpoints and best.pt")
    arguments = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    torch.manual_seed(0)
    trainer = Trainer(arguments, device)
    trainer.fit()
    dist.barrier()  # otherwise a rank that ends early breaks the connections of the others
    dist.destroy_process_group()
    return trainer


if __name__ == "__main__":
    main()
