"""Four ranks train in each layout and save their states: ``python -m tests.contract.export.export_group FOLDER``.

Beside each directory is what torch itself says of model and optimizer. At the end three ranks load one export.
"""

from __future__ import annotations

import os
import pickle
import sys
import traceback
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.distributed.fsdp.wrap import CustomPolicy
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from lmres.adapters.capture.state import TrainingState
from tests.contract.export import export_kit as kit

RANKS = 4
FSDP1_LAYOUTS = {
    f"fsdp1 {strategy} {has_original_parameters}": (strategy, has_original_parameters)
    for strategy in ("FULL_SHARD", "HYBRID_SHARD", "NO_SHARD")
    for has_original_parameters in (False, True)
}


def net(seed: int = 0) -> kit.Net:
    torch.manual_seed(seed)
    return kit.Net()


def sharded(model: kit.Net, mesh: DeviceMesh) -> kit.Net:
    fully_shard(model.up, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def flattened(strategy: str, square: DeviceMesh, *, has_original_parameters: bool) -> FullyShardedDataParallel:
    """Return a model with a nested unit, an ignored module, and a weight that is not contiguous."""
    model = net()
    del model.again  # FSDP1's state_dict does not support a module with two names
    model.down.weight.data = model.down.weight.data.t().contiguous().t()
    model.gate.requires_grad_(False)
    return FullyShardedDataParallel(
        model,
        device_id=torch.device("cpu"),
        sharding_strategy=ShardingStrategy[strategy],
        device_mesh=square if strategy == "HYBRID_SHARD" else None,
        auto_wrap_policy=CustomPolicy(lambda module: module is model.up),
        ignored_states=[model.gate],
        use_orig_params=has_original_parameters,
    )


def parallel(mesh: DeviceMesh) -> kit.Net:
    return parallelize_module(net(), mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})


def work(folder: Path, rank: int) -> None:
    dist.init_process_group("gloo", f"file://{folder / 'store'}", rank=rank, world_size=RANKS)
    line, three = init_device_mesh("cpu", (RANKS,)), DeviceMesh("cpu", [0, 1, 2])
    square = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))

    def keep(name: str, state: TrainingState, ranks: int = RANKS, expected: object = None) -> None:
        kit.save(folder / name, state, rank=rank, ranks=ranks)
        expected = expected or kit.by_torch(state.roots[0], state.optimizers[0])
        if rank == 0:
            (folder / f"{name}.expected").write_bytes(pickle.dumps(expected))

    own = torch.arange(7).roll(rank)[:5]
    keep("ddp", kit.trained(DistributedDataParallel(net()), data=own))
    keep("fsdp2", kit.trained(sharded(net(), line), data=own))
    keep("hsdp", kit.trained(sharded(net(), square), data=own))
    keep("tensor parallel", kit.trained(parallel(line)))
    keep("fsdp2 and tensor parallel", kit.trained(sharded(parallel(square["inner"]), square["outer"])))
    model = DistributedDataParallel(net())
    zero = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam)
    kit.trained(model, zero, own)
    keep(
        "zero",
        TrainingState(roots=(model,), optimizers=(zero.optim, zero)),
        expected=kit.as_bits(model.module.state_dict()),
    )
    for name, (strategy, has_original_parameters) in FSDP1_LAYOUTS.items():
        model = flattened(strategy, square, has_original_parameters=has_original_parameters)
        state = kit.trained(model, torch.optim.Adam(model.parameters()), own)
        keep(name, state, expected=kit.as_bits(dict(model.state_dict())))
    model = flattened("HYBRID_SHARD", square, has_original_parameters=False)
    next(model.parameters()).data[0] += rank
    kit.save(folder / "fsdp1 differs", TrainingState(roots=(model,)), rank=rank, ranks=RANKS)
    dist.barrier()
    if rank < 3:
        keep("three", kit.trained(sharded(net(), three), data=own), ranks=3)
        load_on(three, folder)
    dist.barrier()


def load_on(mesh: DeviceMesh, folder: Path) -> None:
    if dist.get_rank() == 0:
        kit.lmres("export", folder / "fsdp2", "--to", folder / "for three", "--format", "dcp")
    dist.barrier(mesh.get_group())
    model = sharded(net(seed=1), mesh)
    optimizer = kit.adam(model, lr=0.5)
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder / "for three", process_group=mesh.get_group())
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    (folder / f"loaded by {dist.get_rank()}").write_bytes(pickle.dumps(kit.by_torch(model, optimizer)))


def main(folder: Path) -> int:
    torch.optim.SGD([torch.zeros(1)])  # what this imports is imported once
    for rank in range(RANKS):
        if not os.fork():
            try:
                work(folder, rank)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
    return int(any(os.wait()[1] for _ in range(RANKS)))


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
