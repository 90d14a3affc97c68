"""A plain FSDP2 loop that declares its state to lmres. The four lines marked ``lmres`` are all that it adds.

    lmres run --policy declared.yaml -- torchrun --standalone --nproc-per-node=2 own_trainer.py --steps 200

It trains the model of ``char_lm.py``, on a GPU if there is one, and needs the package ``torchdata``.
"""

import argparse
import os
from collections.abc import Iterator
from pathlib import Path

import torch
import torch.distributed as dist
from char_lm import CharModel, Windows, read_text
from torch import Tensor, nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

import lmres  # lmres


def batches_from(step: int, loader: StatefulDataLoader) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the batches of one epoch after another, beginning in the epoch of ``step``."""
    epoch = step // len(loader)
    while True:
        loader.sampler.set_epoch(epoch)
        yield from loader
        epoch += 1


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200, help="optimizer steps (default 200)")
    parser.add_argument("--characters", type=int, default=400_000, help="characters of text to read")
    parser.add_argument("--ddp", action="store_true", help="replicate the model with DDP, instead of FSDP2")
    parser.add_argument("--save", type=Path, help="a file for the final weights")
    arguments = parser.parse_args()

    device = "cuda" if torch.cuda.is_available() else "cpu"
    if device == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    torch.manual_seed(0)

    windows = Windows(read_text(arguments.characters), 32)
    loader = StatefulDataLoader(windows, batch_size=32, sampler=StatefulDistributedSampler(windows), drop_last=True)
    model: nn.Module = CharModel(128).to(device)
    if arguments.ddp:
        model = DistributedDataParallel(model)
    else:
        fully_shard(model, mesh=init_device_mesh(device, (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 0.1, total_iters=100)

    start = 0
    if session := lmres.session():  # lmres: None if the program runs without it
        session.add_state("loader", loader)  # lmres: restores the position in the data
        start = session.resume_step  # lmres

    batches = batches_from(start, loader)
    for step in range(start, arguments.steps):
        characters, following = next(batches)
        loss = cross_entropy(model(characters.to(device)).flatten(0, 1), following.to(device).flatten())
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if dist.get_rank() == 0 and (step + 1) % 10 == 0:
            print(f"step {step + 1:4d}  loss {loss.item():.3f}", flush=True)

    if arguments.save:
        weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
        if dist.get_rank() == 0:
            torch.save(weights, arguments.save)
    dist.barrier()  # otherwise a rank that ends early breaks the connections of the others
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
