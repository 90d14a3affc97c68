"""Write a safetensors file, one tensor at a time. The library's own writer needs all of them in memory.

The format (github.com/huggingface/safetensors): the length of the header in 8 bytes, the header as JSON, and then the
tensors without gaps. Names cannot share bytes. So a tied tensor is stored under its first name, and the metadata maps
its other names to that one. ``safetensors.torch.load_model`` and Transformers tie them again.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path

from lmres.adapters.capture.tensors import FORMAT_NAMES, NAMES, borrowed
from lmres.errors import ConfigError
from lmres.export.stages import WholeTensor

_CODES = FORMAT_NAMES | {"complex64": "C64", "float8_e4m3fnuz": "F8_E4M3FNUZ", "float8_e5m2fnuz": "F8_E5M2FNUZ"}


def write_safetensors(path: Path, tensors: Mapping[str, WholeTensor], metadata: Mapping[str, str]) -> None:
    """Raises ConfigError for a type that the format does not have, and OSError."""
    first = {whole: name for name, whole in reversed(list(tensors.items()))}
    tied = {name: first[whole] for name, whole in tensors.items() if name != first[whole]}
    header: dict[str, object] = {"__metadata__": {**tied, "format": "pt", **metadata}}
    stored = sorted(dict.fromkeys(tensors.values()), key=lambda whole: -whole.dtype.itemsize)  # this aligns each one
    end = 0
    for whole in stored:
        name = first[whole]
        if NAMES[whole.dtype] not in _CODES:
            raise ConfigError(f"'{name}' has the type {whole.dtype}, which safetensors lacks: use --format dcp")
        span = [end, end + whole.nbytes]
        header[name] = {"dtype": _CODES[NAMES[whole.dtype]], "shape": list(whole.shape), "data_offsets": span}
        end += whole.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    with path.open("xb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for whole in stored:
            tensor = whole.read()
            file.write(borrowed(tensor))
            del tensor  # before the next one is read
        file.flush()
        os.fsync(file.fileno())
