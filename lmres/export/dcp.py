"""Write a checkpoint of ``torch.distributed.checkpoint`` with torch's own planner and writer.

The plan is made from tensors without memory. Torch's writer keeps all tensors of a file until it closes it. So the plan
is split as if each file were written by another rank, and no file has more bytes than the largest tensor.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import DefaultSavePlanner, FileSystemWriter, WriteItem
from torch.utils._pytree import tree_map_only

from lmres.errors import ConfigError
from lmres.export.stages import Whole

_LEAST_FILE_BYTES = 1 << 20


class _Planner(DefaultSavePlanner):  # type: ignore[misc]
    """Reads a tensor when the writer asks for it."""

    def __init__(self, state: dict[str, Any]) -> None:
        super().__init__()
        self._wholes: dict[int, Whole] = {}
        self.set_up_planner(tree_map_only(Whole, self._stand_in, state), is_coordinator=True)

    def _stand_in(self, whole: Whole) -> torch.Tensor:
        tensor = torch.empty(whole.shape, dtype=whole.dtype, device="meta")
        self._wholes[id(tensor)] = whole
        return tensor

    def size_of(self, item: WriteItem) -> int:
        whole = self._wholes.get(id(self.state_dict[item.index.fqn]))
        return 0 if whole is None else whole.nbytes

    def lookup_object(self, index: Any) -> Any:
        """Torch stores a tuple as one object, also if it has tensors, as the ``betas`` of Adam may."""
        return tree_map_only(torch.Tensor, lambda each: self._wholes[id(each)].read(), self.state_dict[index.fqn])


def write_dcp(folder: Path, state: dict[str, Any]) -> None:
    """Write nested dictionaries in which each tensor is a ``Whole``. Raises ConfigError and OSError."""
    try:
        planner = _Planner(state)
    except ValueError as error:  # two paths give the same key
        raise ConfigError(f"torch.distributed.checkpoint cannot hold this state: {error}") from error
    writer = FileSystemWriter(folder, per_thread_copy_ahead=0)  # to copy ahead would start CUDA
    writer.set_up_storage_writer(True)
    (plan,), metadata = planner.create_global_plan([writer.prepare_local_plan(planner.create_local_plan())])
    plans = writer.prepare_global_plan([replace(plan, items=items) for items in _files(plan.items, planner)])
    try:
        results = [writer.write_data(each, planner).wait() for each in plans]
    except RuntimeError as error:  # ``torch.save`` hides a full disk behind an error of its own
        raise error.__context__ if isinstance(error.__context__, OSError) else error from None
    writer.finish(metadata, results)


def _files(items: list[WriteItem], planner: _Planner) -> Iterator[list[WriteItem]]:
    most = max([_LEAST_FILE_BYTES, *map(planner.size_of, items)])
    file: list[WriteItem] = []
    size = 0
    for item in items:
        if size + planner.size_of(item) > most:
            yield file
            file, size = [], 0
        file.append(item)
        size += planner.size_of(item)
    yield file
