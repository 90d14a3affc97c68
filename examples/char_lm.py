"""A small character-level language model, trained with plain PyTorch: DDP, or FSDP2.

This is an ordinary program. It does not import lmres and has no code for failures. It learns from the source code of
Python's standard library, which every machine has.

    torchrun --nproc-per-node=2 examples/char_lm.py --steps 200
"""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, DistributedSampler

VOCABULARY = 128  # ASCII


def read_text(limit: int) -> Tensor:
    """Return the first ``limit`` ASCII characters of the standard library's sources: shape (limit,), int64."""
    text = bytearray()
    for path in sorted(Path(os.__file__).parent.glob("*.py")):
        text += bytes(byte for byte in path.read_bytes() if byte < VOCABULARY)
        if len(text) >= limit:
            break
    return torch.tensor(list(text[:limit]))


class Windows(Dataset[tuple[Tensor, Tensor]]):
    """Pieces of the text. The target of each is the same piece, one character later."""

    def __init__(self, text: Tensor, length: int) -> None:
        self.text = text
        self.length = length

    def __len__(self) -> int:
        return (len(self.text) - 1) // self.length

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        start = index * self.length
        return self.text[start : start + self.length], self.text[start + 1 : start + self.length + 1]


class CharModel(nn.Module):
    """An embedding, a GRU, and a linear layer that gives the logits of the next character."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embed = nn.Embedding(VOCABULARY, width)
        self.gru = nn.GRU(width, width, batch_first=True)
        self.head = nn.Linear(width, VOCABULARY)

    def forward(self, characters: Tensor) -> Tensor:
        hidden, _ = self.gru(self.embed(characters))
        logits: Tensor = self.head(hidden)
        return logits


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps (default 200)")
    parser.add_argument("--log-every", type=int, default=10, metavar="N", help="print the loss every N steps")
    parser.add_argument("--batch", type=int, default=32, help="windows in a batch of one rank")
    parser.add_argument("--length", type=int, default=32, help="characters in a window")
    parser.add_argument("--width", type=int, default=128, help="width of the model")
    parser.add_argument("--characters", type=int, default=400_000, help="characters of text to read")
    parser.add_argument(
        "--step-s", type=float, default=0, help="shortest time of a step in seconds, to slow the training down"
    )
    parser.add_argument("--pause-file", type=Path, help="make no step while this file exists")
    parser.add_argument("--save", type=Path, help="a file for the final weights (DDP only)")
    parser.add_argument("--fsdp", action="store_true", help="shard the model with FSDP2, instead of DDP")
    arguments = parser.parse_args()
    if arguments.fsdp and arguments.save:
        parser.error("--save: not with --fsdp, where no rank has all weights")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)  # all ranks start with the same parameters; the sampler gives each its own windows

    windows = Windows(read_text(arguments.characters), arguments.length)
    sampler: DistributedSampler[tuple[Tensor, Tensor]] = DistributedSampler(windows, seed=0)
    loader = DataLoader(windows, batch_size=arguments.batch, sampler=sampler, drop_last=True)
    if len(loader) == 0:
        raise SystemExit("--characters: too few to give every rank one batch")
    model: nn.Module = CharModel(arguments.width)
    if arguments.fsdp:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    else:
        model = DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)

    step = epoch = 0
    began = time.monotonic()
    while step < arguments.steps:
        sampler.set_epoch(epoch)
        for characters, following in loader:
            loss = cross_entropy(model(characters).flatten(0, 1), following.flatten())
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            time.sleep(max(0.0, began + arguments.step_s - time.monotonic()))
            while arguments.pause_file and arguments.pause_file.exists():
                time.sleep(0.1)
            began = time.monotonic()
            step += 1
            if rank == 0 and (step % arguments.log_every == 0 or step == arguments.steps):
                print(f"step {step:4d}  loss {loss.item():.3f}", flush=True)
            if step == arguments.steps:
                break
        epoch += 1
    if arguments.save and rank == 0:
        torch.save(model.state_dict(), arguments.save)
    dist.barrier()  # otherwise a rank that ends early breaks the connections of the others
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
