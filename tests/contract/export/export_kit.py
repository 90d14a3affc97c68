"""Write real snapshots of programs' states, and compare what ``lmres checkpoints export`` makes of them."""

from __future__ import annotations

import contextlib
import io
import json
import os
from pathlib import Path
from typing import Any

import torch
from torch import nn

from lmres.adapters.capture.collect import collect
from lmres.adapters.capture.layout import plan_layout, to_byte_tensors
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import as_byte_tensor, as_bytes
from lmres.adapters.frameworks import builtin
from lmres.cli.main import main
from lmres.gemini.files.write import write_snapshot
from lmres.gemini.memory import compute_digest
from lmres.gemini.protocol.inventory import PART_NAMES, SnapshotInfo, StatePart
from lmres.system.linux import memfd_create


class Net(nn.Module):
    """Has 7 rows, 2 rows, a tied weight, a module with two names, and both kinds of buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Embedding(7, 6)
        self.up, self.down = nn.Linear(6, 8), nn.Linear(8, 6)
        self.gate = nn.Linear(6, 2)
        self.head = nn.Linear(6, 7, bias=False)
        self.head.weight = self.embed.weight
        self.again = self.gate
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))
        self.register_buffer("cache", torch.ones(3), persistent=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        hidden = self.down(self.up(self.embed(tokens)).tanh())
        return self.head(hidden).square().mean() + self.gate(hidden).square().mean()


def adam(model: nn.Module, lr: float = 0.01) -> torch.optim.Optimizer:
    """Return an optimizer with two groups."""
    groups = [[each for each in model.parameters() if (each.dim() > 1) is is_matrix] for is_matrix in (True, False)]
    return torch.optim.AdamW([{"params": groups[0]}, {"params": groups[1], "weight_decay": 0}], lr=lr, foreach=False)


def trained(model: nn.Module, optimizer: Any = None, data: torch.Tensor | None = None) -> TrainingState:
    optimizer = optimizer or adam(model)
    for _ in range(2):
        model(torch.arange(7) if data is None else data).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return TrainingState(roots=(model,), optimizers=(optimizer,))


def save(
    directory: Path, state: TrainingState, *, rank: int = 0, ranks: int = 1, run: str = "run", **fields: Any
) -> Path:
    """Write one rank's snapshot, and return the folder of the step. ``fields``: of its ``Copy``; or ``specs``, which
    makes shards of items without a group of processes."""
    builtin.register()
    snapshot = collect(state)
    snapshot.meta["items"].update({item: {"shard": spec} for item, spec in fields.pop("specs", {}).items()})
    own, shared = (b"".join(map(as_bytes, part)) for part in to_byte_tensors(snapshot, plan_layout(snapshot)))
    data = {"own": own, "shared": shared}
    parts = {name: StatePart(digest=compute_digest(memoryview(each)), length=len(each)) for name, each in data.items()}
    usual = {"step": 5, "origin": 1, "history": 1, "has": PART_NAMES, "finite": True, "trust": "unverified"}
    copy = SnapshotInfo(rank=rank, place="durable", topology=f"{ranks} ranks", **parts, **usual | fields)
    with contextlib.ExitStack() as opened:
        files = {name: opened.enter_context(os.fdopen(memfd_create(name), "wb")) for name in data}
        for name, file in files.items():
            file.write(data[name])
            file.flush()
        return write_snapshot(directory, run_id=run, copy=copy, fds={name: f.fileno() for name, f in files.items()})


def save_all(directory: Path, *states: TrainingState, **options: Any) -> Path:
    return [save(directory, each, rank=rank, ranks=len(states), **options) for rank, each in enumerate(states)].pop()


def lmres(*arguments: object, code: int = 0) -> Any:
    """Return what ``lmres checkpoints`` prints with ``--json``."""
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        assert main(["checkpoints", *map(str, arguments), "--json"]) == code, printed.getvalue()
    return json.loads(printed.getvalue())


def as_bits(value: Any) -> Any:
    """Return nested values in a form that is equal only if each tensor has the same type, shape and bits."""
    if isinstance(value, torch.Tensor):
        whole = value.full_tensor() if hasattr(value, "full_tensor") else value
        return str(whole.dtype), list(whole.shape), as_bytes(as_byte_tensor(whole.detach().contiguous().reshape(-1)))
    if isinstance(value, dict):
        return {key: as_bits(part) for key, part in value.items()}
    return type(value)(map(as_bits, value)) if isinstance(value, (list, tuple)) else value


def of_safetensors(path: Path) -> Any:
    """Return the tensors by each of their names."""
    from safetensors import safe_open

    with safe_open(path / "model.safetensors" if path.is_dir() else path, "pt") as file:
        stored = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
        return as_bits(stored | {name: stored[first] for name, first in file.metadata().items() if first in stored})


def of_dcp(folder: Path) -> Any:
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    dcp_to_torch_save(folder, folder.with_suffix(".pt"))
    return as_bits(torch.load(folder.with_suffix(".pt")))


def by_torch(model: nn.Module, optimizers: Any) -> Any:
    """Return what an export as ``dcp`` must hold."""
    from torch.distributed.checkpoint.state_dict import get_state_dict

    return as_bits(dict(zip(("model", "optimizer"), get_state_dict(model, optimizers), strict=True)))
