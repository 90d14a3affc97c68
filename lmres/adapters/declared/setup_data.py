"""Hash the tensors, arrays, lists of integers and files of the setup, so that a new host with other data is noticed.

``verification.host_data`` decides what a difference means. After the load of a user checkpoint, a variable outside a
dataset may have come from it, so it counts only once a repeated step has had another batch. An object with a
``state_dict`` never counts.
"""

import json
import sys
from collections.abc import Mapping
from types import FrameType
from typing import Any

import torch
from torch.utils.data import DataLoader, Dataset

from lmres.adapters.capture.tensors import plain_tensor_ops, readonly_view
from lmres.adapters.declared import variables
from lmres.adapters.steps.registry import ProgramObjects
from lmres.adapters.variables.baseline import digest_of_array, digest_of_container, sample_of
from lmres.adapters.verification import data_files
from lmres.adapters.verification.data_files import FileSet
from lmres.adapters.verification.host_data import MAX_OBJECTS, DataReport

MIN_ELEMENTS = 64
MAX_DATASETS = 32
FILES = "<files>"
DOUBTFUL = "<after a load>"


def describe_data(frame: FrameType, objects: ProgramObjects, *, has_loaded: bool) -> dict[str, str]:
    """Return the type, the shape and a digest of the largest tensors and arrays in host memory, by path.

    The files that the setup names are described too, as JSON under the key ``FILES``. ``DOUBTFUL`` lists the
    paths whose values may have come from a user checkpoint.
    """
    skipped = set(map(id, (*objects.optimizers, *objects.schedulers)))
    walked = list(variables.walk(variables.frame_variables(frame), skipped))
    named = [] if has_loaded else [obj for _, obj, owners in walked if not owners]
    found = [(path, obj) for path, obj, owners in walked if _is_data(obj) and not (owners and _is_array(obj))]
    arrays = [(path, obj) for path, obj in found if _is_array(obj)]
    doubtful = {path for path, _ in arrays} if has_loaded else set()
    datasets = [(path, obj) for path, obj in found if not _is_array(obj)]
    skipped = set(map(id, (obj for _, obj in datasets)))
    for _ in range(MAX_DATASETS):
        if not datasets:
            break
        path, dataset = datasets.pop(0)
        attributes = [(f"{path}.{name}", value) for name, value in getattr(dataset, "__dict__", {}).items()]
        named.append(dataset)
        for inner_path, obj, _ in variables.walk(attributes, skipped):
            named.append(obj)
            if _is_data(obj):
                (arrays if _is_array(obj) else datasets).append((inner_path, obj))

    arrays.sort(key=lambda pair: (pair[0] in doubtful, -getattr(pair[1], "nbytes", len(pair[1]))))
    with plain_tensor_ops():
        described = {path: _describe(array) for path, array in arrays[:MAX_OBJECTS]}
    if doubtful:
        described[DOUBTFUL] = json.dumps(sorted(doubtful & described.keys()))
    if files := data_files.find_file_sets(named):
        described[FILES] = json.dumps(files)
    return described


def _file_sets(described: Mapping[str, str]) -> list[FileSet]:
    return [FileSet(*fields) for fields in json.loads(described.get(FILES, "[]"))]


def _is_data(obj: object) -> bool:
    return issubclass(type(obj), (Dataset, DataLoader)) or _is_array(obj)


def _is_array(obj: Any) -> bool:
    if type(obj) in (list, tuple):
        return len(obj) >= MIN_ELEMENTS and set(map(type, sample_of(obj))) <= {int, bool}
    if type(obj) is torch.Tensor:
        is_dense = obj.is_cpu and obj.layout is torch.strided and not (obj.is_nested or obj.is_quantized)
        return bool(is_dense and obj.is_contiguous() and not obj.requires_grad and obj.numel() >= MIN_ELEMENTS)
    is_numpy = "numpy" in sys.modules and type(obj) is sys.modules["numpy"].ndarray
    return bool(is_numpy and obj.flags.c_contiguous and obj.dtype.kind in "biuf" and obj.size >= MIN_ELEMENTS)


def _describe(array: Any) -> str:
    if type(array) in (list, tuple):
        return f"a list of {len(array)} with hash {digest_of_container(array):016x}"
    digest = digest_of_array(readonly_view(array) if isinstance(array, torch.Tensor) else array)
    return f"{str(array.dtype).removeprefix('torch.')} {list(array.shape)} with hash {digest:016x}"


def compare(
    earlier: Mapping[str, str],
    current: Mapping[str, str],
    *,
    is_new_job: bool,
    has_same_machine: bool,
    had_other_batch: bool = False,
) -> DataReport:
    """Compare two results of ``describe_data``.

    Args:
        earlier: That of the process which took the snapshot.
        current: That of this process.
        is_new_job: Whether the user may have changed the data in between.
        has_same_machine: Otherwise the same files may give other floating-point numbers, which do not count.
        had_other_batch: Whether a step of an earlier attempt has had another batch than before the restart.
    """
    skipped = {FILES, DOUBTFUL}
    if not had_other_batch:
        skipped.update(json.loads(earlier.get(DOUBTFUL, "[]")), json.loads(current.get(DOUBTFUL, "[]")))
    paths = [path for path in current if path in earlier and path not in skipped]
    paths = [path for path in paths if (has_same_machine or "float" not in current[path])]
    changed = {
        path: f"{path} was {earlier[path]}, is {current[path]}" for path in paths if earlier[path] != current[path]
    }
    changed |= data_files.describe_other_contents(_file_sets(earlier), _file_sets(current))
    paths += map(data_files.key_of, _file_sets(earlier))
    return DataReport(
        changed=changed, unchanged=[path for path in paths if path not in changed] if is_new_job else None
    )
