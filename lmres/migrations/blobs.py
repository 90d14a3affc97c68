"""Change the blobs of a snapshot that is being upgraded. A blob is a record that is stored as an extra tensor."""

from typing import Any

import torch

from lmres.adapters.capture.program import Tensors


def set_blob(meta: dict[str, Any], tensors: Tensors, name: str, data: bytes) -> None:
    """Add or replace a blob.

    Args:
        meta: The snapshot's metadata, updated in place.
        tensors: The snapshot's tensors by item name, updated in place.
        name: The name of the blob.
        data: The serialized record.
    """
    items = dict(meta["extra_tensors"])
    item = items.setdefault(name, f"x.{name}")
    tensors[item] = bytes_to_tensor(data)
    meta["extra_tensors"] = list(map(list, items.items()))


def bytes_to_tensor(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)
