"""A sharded model of compiled blocks, with a checkpoint of its own on slow storage. Nothing of lmres.

Arguments: the checkpoint's folder, the number and the width of the blocks, the storage's bytes per second for all ranks
together, and the last step. It prints the lines of ``lmres/drill/program.py``, ``read BYTES`` for each file that it has
read, and a digest at the end. In the first generation of ``lmres`` it stands still after step ``HOLD_AT``.
"""

import contextlib
import hashlib
import io
import os
import sys
import time
from pathlib import Path

print("life", os.environ["RANK"], os.getpid(), time.time(), flush=True)

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
import torch.distributed.checkpoint as dcp  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.checkpoint.filesystem import FileSystem  # noqa: E402
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402

FOLDER, (BLOCKS, WIDTH, BYTES_PER_S, STEPS) = Path(sys.argv[1]), map(int, sys.argv[2:])
SAVE_AT, MIN_STEP_S = 3, float(os.environ.get("TRIAL_STEP_S", "0"))


class SlowFile(io.FileIO):
    count = 0

    def readinto(self, buffer):
        began, count = time.monotonic(), super().readinto(buffer)
        self.count += count
        time.sleep(max(0, began + count * dist.get_world_size() / BYTES_PER_S - time.monotonic()))
        return count


class SlowStorage(FileSystem):
    @contextlib.contextmanager
    def create_stream(self, path, mode):
        with SlowFile(path) as file:
            yield io.BufferedReader(file)
            print("read", file.count, flush=True)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(WIDTH, WIDTH, bias=False)

    def forward(self, x):
        return x + nn.functional.gelu(self.linear(nn.functional.rms_norm(x, (WIDTH,))))


def main():
    dist.init_process_group("gloo")
    print("group", os.environ["RANK"], os.getpid(), time.time(), flush=True)
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    with torch.device("meta"):
        model = nn.Sequential(*(Block() for _ in range(BLOCKS)))
    for block in model:
        block.compile()
        fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh).to_empty(device="cpu")
    torch.manual_seed(dist.get_rank())
    for parameter in model.parameters():
        parameter.detach().to_local().uniform_(-(WIDTH**-0.5), WIDTH**-0.5)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    done = load(model, optimizer) if (FOLDER / ".metadata").exists() else 0
    for step in range(done + 1, STEPS + 1):
        began = time.monotonic()
        x = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))
        model(x.requires_grad_()).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        print("step", step, os.getpid(), time.time(), flush=True)
        if step == SAVE_AT:
            dcp.save(state(model, optimizer, step), checkpoint_id=FOLDER)
        is_held = (str(step), "1") == (os.environ.get("HOLD_AT"), os.environ.get("LMRES_GENERATION"))
        time.sleep(3600 if is_held else max(0, began + MIN_STEP_S - time.monotonic()))
    weights = b"".join(each.detach().to_local().numpy().tobytes() for each in model.parameters())
    print("FINAL", dist.get_rank(), hashlib.sha256(weights).hexdigest(), flush=True)
    dist.destroy_process_group()


def state(model, optimizer, step):
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments, "step": step}


def load(model, optimizer):
    found, reader = state(model, optimizer, 0), dcp.FileSystemReader(FOLDER)
    reader.fs = SlowStorage()
    dcp.load(found, storage_reader=reader)
    set_state_dict(model, optimizer, model_state_dict=found["model"], optim_state_dict=found["optimizer"])
    return found["step"]


if __name__ == "__main__":
    main()
