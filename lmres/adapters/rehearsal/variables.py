"""Describe the program's variables, so that a rehearsal can name the one that a resume has lost."""

import hashlib
import re
from itertools import islice
from types import FrameType
from typing import Any

import torch

from lmres.adapters.declared.variables import CONTAINERS, frame_variables, walk
from lmres.adapters.rehearsal.readings import read_numbers, read_tensors
from lmres.link.rehearsal import Value

MAX_VARIABLES = 2000
MAX_TENSOR_ELEMENTS = 4096
_ACCESS = re.compile(r"[.\[]")


def describe_variables(frame: FrameType, skipped: set[int]) -> dict[str, Value]:
    """Return the values of the variables with the shortest paths, except for those inside the ``skipped`` objects.

    They are in the order in which the program has assigned them, so lasting state precedes what is computed from it.
    """
    roots = frame_variables(frame)
    positions = {name: position for position, (name, _) in enumerate(roots)}
    found = islice(walk(roots, skipped), MAX_VARIABLES)
    described = {}
    for path, obj, _ in sorted(found, key=lambda each: positions.get(_ACCESS.split(each[0], 1)[0], len(roots))):
        if obj is None or type(obj) in (bool, int, float):
            described[path] = obj
        elif (description := _describe(obj)) is not None:
            described[path] = description
    return described


def _describe(obj: Any) -> Value:
    cls = type(obj)
    if cls is str:  # it may be a credential
        return f"a string ({hashlib.sha256(obj.encode(errors='replace')).hexdigest()[:4]})"
    if cls in CONTAINERS:
        return f"a {cls.__name__} of {len(obj)}"
    if cls.__module__ == "numpy" and cls.__name__.startswith(("float", "int", "uint")):
        return float(obj)
    if cls is torch.Tensor and not obj.requires_grad and obj.numel() <= MAX_TENSOR_ELEMENTS:
        numbers = read_numbers([obj])
        return numbers[0] if numbers else f"a tensor ({read_tensors([obj]).exact[:4]})"
    return None
