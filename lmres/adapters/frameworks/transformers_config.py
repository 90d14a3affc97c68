"""The files that ``from_pretrained`` needs beside the weights of a model of Transformers."""

from __future__ import annotations

import json
import sys
import weakref
from collections.abc import Iterator
from typing import Any

from lmres.adapters.spi.registry import framework_of

_known: weakref.WeakKeyDictionary[Any, tuple[list[Any], dict[str, str]]] = weakref.WeakKeyDictionary()
"""Serializing takes milliseconds. So it is done again only if the shapes change, as with new tokens."""


def configurations(root: Any) -> Iterator[tuple[Any, dict[str, str]]]:
    """Yield the outermost models of Transformers in ``root``, each with the texts of its files by name."""
    kind = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
    inside: set[int] = set()
    for module in root.modules() if kind is not None else ():
        if kind is not None and isinstance(module, kind) and id(module) not in inside:
            inside |= set(map(id, module.modules()))
            shapes = [(each.shape, each.dtype) for each in module.parameters()]
            if module not in _known or _known[module][0] != shapes:
                _known[module] = shapes, _files(module)
            yield module, _known[module][1]


def _files(model: Any) -> dict[str, str]:
    """``save_pretrained`` writes class and type into the model's configuration. Here only the text gets them."""
    config = json.loads(model.config.to_json_string())
    shards = {id(gathered): shard for each in model.modules() for gathered, shard in framework_of(each).shards(each)}
    floats = (shards.get(id(each), each).dtype for each in model.parameters() if each.is_floating_point())
    config["architectures"] = [framework_of(model).class_of(model).__name__]
    config["dtype"] = str(next(floats, "float32")).removeprefix("torch.")
    files = {"config.json": json.dumps(config, indent=2, sort_keys=True) + "\n"}
    if (generation := getattr(model, "generation_config", None)) is not None:
        files["generation_config.json"] = generation.to_json_string()
    return files
