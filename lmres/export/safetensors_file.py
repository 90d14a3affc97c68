"""Write a safetensors file, one tensor at a time. The library's own writer needs all of them in memory.

The format (github.com/huggingface/safetensors): the length of the header in 8 bytes, the header as JSON, and then the
tensors without gaps. Names cannot share bytes, so a tied tensor is stored under each of its names.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lmres.adapters.capture.tensors import FORMAT_NAMES, NAMES, borrowed
from lmres.errors import ConfigError
from lmres.export.stages import Whole

_CODES = FORMAT_NAMES | {"complex64": "C64", "float8_e4m3fnuz": "F8_E4M3FNUZ", "float8_e5m2fnuz": "F8_E5M2FNUZ"}


def write_safetensors(path: Path, tensors: Mapping[str, Whole], metadata: Mapping[str, str]) -> None:
    """Raises ConfigError for a type that the format does not have, and OSError."""
    header: dict[str, Any] = {"__metadata__": {"format": "pt", **metadata}}
    offsets: dict[Whole, list[int]] = {}
    end = 0
    for name, whole in sorted(tensors.items(), key=lambda pair: -pair[1].dtype.itemsize):  # this aligns each one
        if NAMES[whole.dtype] not in _CODES:
            raise ConfigError(f"'{name}' has the type {whole.dtype}, which safetensors lacks: use --format dcp")
        span = [end, end + whole.nbytes]
        header[name] = {"dtype": _CODES[NAMES[whole.dtype]], "shape": list(whole.shape), "data_offsets": span}
        offsets.setdefault(whole, []).append(end)
        end += whole.nbytes
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    with path.open("xb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for whole, places in offsets.items():
            tensor = whole.read()
            for at in places:
                file.seek(8 + len(text) + at)
                file.write(borrowed(tensor))
            del tensor  # before the next one is read
        file.flush()
        os.fsync(file.fileno())
