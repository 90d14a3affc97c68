"""Convert a snapshot of formats 1 to 4 to the header and the metadata of format 5. The variables stay stored by path.

Two releases wrote format 1, so the snapshot's contents distinguish them. The log of these formats is not read.
"""

import json
import struct
from typing import Any

import msgspec

from lmres.adapters.capture.program import Tensors
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.capture.values import encode
from lmres.adapters.schema.header import StateDictInfo
from lmres.migrations.blobs import bytes_to_tensor, set_blob

GENERATORS = "states of the generators"
BASELINE_VALUES = "values when the loop began"
BASELINE_SAMPLES = "samples of tensors when the loop began"
_INITIAL_RNG = "generators at the first start"
_SETUP = "settings of the set-up"
_MSGPACK_PREFIX = b"\x95"
"""The MessagePack marker for an array of five elements.

The first release's encoding cannot begin with this byte: it begins with the size of torch's RNG state, which is even.
"""
_V1_RNG_HEADER = struct.Struct("<III?d?iBd")
_IN_USE = 1 << 62
_NOT_IN_USE = -2
"""``_IN_USE`` and ``_NOT_IN_USE`` replace the step of an object's last use where a snapshot did not record it."""
_NOT_RECORDED: dict[str, Any] = {
    "route": ((), ()),
    "time": None,
    "stepped": (),
    "evaluation_counts": False,
    "internals": (),
    "process": 0,
    "lifetime": (),
    "settings": {},
}
"""The values for the fields of format 5 that an older snapshot may lack."""
_EXPORT_REMARK = (
    "a release before 0.5.0 wrote this step. It did not record which buffers are persistent (all are exported), the"
    " second name of a module that is registered twice, or the config.json of a model of Transformers"
)
_WRAPPER_PREFIXES = dict.fromkeys(("DistributedDataParallel", "DataParallel", "DeepSpeedEngine"), "module.")
"""The parameter name prefix of each wrapper class.

Formats before 4 record only the outermost class, so a compiled model is assumed to wrap DDP if all its names match.
"""
_WRAPPER_PREFIXES["OptimizedModule"] = "_orig_mod.module."


def add_state_dicts(meta: dict[str, Any]) -> None:
    """Describe the ``state_dict`` of each model in a header of formats 1 to 3, in place."""
    meta["state_dicts"] = []
    for root in meta["roots"]:
        prefix = _WRAPPER_PREFIXES.get(root["class"])
        names = [name for name, _ in (*root["parameters"], *root["buffers"])]
        if prefix and all(name.startswith(prefix) for name in names):
            wrapped = [prefix]
        else:
            wrapped = []
        meta["state_dicts"].append(msgspec.to_builtins(StateDictInfo(root["class"], wrapped, remarks=[_EXPORT_REMARK])))


def upgrade_to_format_5(meta: dict[str, Any], tensors: Tensors) -> None:
    """Upgrade the ``meta`` and ``tensors`` dicts in place."""
    if meta["format"] == 1:
        if "cpu" not in meta["rng"]:
            _pack_generators(meta, tensors)
            _upgrade_v1_notes(meta, tensors)
        if BASELINE_VALUES in dict(meta["extra_tensors"]):  # ``lmres.enable`` stores no notes
            set_blob(meta, tensors, _SETUP, b'{"built":{},"numbers":{},"shapes":""}')
    if BASELINE_VALUES in dict(meta["extra_tensors"]):
        _upgrade_v4_notes(meta, tensors)


def _upgrade_packed_rng(data: bytes) -> bytes:
    """Convert the first release's serialized RNG states to the current encoding of ``rng.pack``."""
    if data.startswith(_MSGPACK_PREFIX) or len(data) < _V1_RNG_HEADER.size:
        return data

    torch_size, version, num_words, has_gauss, gauss, has_numpy, *numpy_scalars = _V1_RNG_HEADER.unpack_from(data)
    body = data[_V1_RNG_HEADER.size :]
    python_end = torch_size + 4 * num_words
    if not has_gauss:
        gauss = None
    numpy_state = None
    if has_numpy:
        numpy_state = (body[python_end:], *numpy_scalars)
    return msgspec.msgpack.encode((body[:torch_size], version, body[torch_size:python_end], gauss, numpy_state))


# -- from f634b89 to c543680 -------------------------------------------------------------------------------------------


def _pack_generators(meta: dict[str, Any], tensors: Tensors) -> None:
    """Merge the separate items for the RNG states of torch, Python and NumPy into the item ``rng.cpu``."""
    old_rng = meta["rng"]
    words_item, version, gauss = old_rng["python"]
    numpy_state = old_rng["numpy"]
    if numpy_state:
        key_item, *scalars = numpy_state
        numpy_state = (as_bytes(tensors[key_item]), *scalars)

    packed = as_bytes(tensors[old_rng["torch"]]), version, as_bytes(tensors[words_item]), gauss, numpy_state
    tensors["rng.cpu"] = bytes_to_tensor(msgspec.msgpack.encode(packed))
    meta["rng"] = {"cpu": "rng.cpu", "cuda": old_rng["cuda"]}


def _upgrade_v1_notes(meta: dict[str, Any], tensors: Tensors) -> None:
    """Re-encode the first release's notes, and add defaults for those that it did not write."""
    notes = json.loads(meta["extra"])
    items = dict(meta["extra_tensors"])
    baseline = json.loads(as_bytes(tensors[items[BASELINE_VALUES]]))
    generators = _split_rng_states(as_bytes(tensors[items[GENERATORS]]), notes.pop("initial_rng"), notes.pop("loaders"))
    set_blob(meta, tensors, GENERATORS, msgspec.msgpack.encode(generators))
    baseline = {path: _upgrade_value(encoded) for path, encoded in baseline.items()}
    set_blob(meta, tensors, BASELINE_VALUES, json.dumps(baseline).encode())
    set_blob(meta, tensors, BASELINE_SAMPLES, b"{}")

    other_kinds = ("optimizers", "schedulers", "scalers")
    notes |= {
        "changed": {path: _upgrade_value(encoded) for path, encoded in notes["changed"].items()},
        "python_generators": {
            path: _upgrade_generator_state(state) for path, state in notes["python_generators"].items()
        },
        "offsets": {},
        "first_generators": {},
        "started_at": 0,
        "learned": {},
        "lost_times": [],
        "living": {
            "roots": _infer_root_usage(meta["roots"]),
            **{kind: [(index + 1, _IN_USE) for index in range(len(meta[kind]))] for kind in other_kinds},
        },
        "may_lack_tensors": True,
    }
    meta["extra"] = json.dumps(notes)


def _split_rng_states(data: bytes, initial_bytes: int, iterators: list[list[int]]) -> tuple[bytes, dict[int, Any]]:
    """Split concatenated RNG states into the state at the first start and a record per data loader iterator.

    The first release did not store an iterator's loader, batch count or position, so these fields are set to 0.
    """
    offset = initial_bytes
    notes = {}
    for number, delivered, *sizes in iterators:
        states = []
        for size in sizes:
            states.append(_upgrade_packed_rng(data[offset : offset + size]))
            offset += size
        notes[number] = delivered, states, 0, 0, 0
    return _upgrade_packed_rng(data[:initial_bytes]), notes


def _infer_root_usage(roots: list[dict[str, Any]]) -> list[tuple[int, int]]:
    """Return ``(number, step of last use)`` for each root module.

    The first release also listed submodules of earlier roots as roots. They get the number 0, and are marked unused.
    """
    usages = []
    count = 0
    earlier_roots = list[set[str]]()
    for root in roots:
        items = {item for _, item in (*root["parameters"], *root["buffers"])}
        is_submodule = bool(items) and any(items <= earlier_items for earlier_items in earlier_roots)
        if is_submodule:
            usages.append((0, _NOT_IN_USE))
        else:
            count += 1
            usages.append((count, _IN_USE))
        earlier_roots.append(items)
    return usages


def _upgrade_value(encoded: Any) -> Any:
    """Convert a plain value from the first release's tagged encoding."""
    match encoded:
        case {"f": text}:
            return float.fromhex(text)
        case {"c": [real, imag]}:
            return {"real": float.fromhex(real), "imag": float.fromhex(imag)}
        case {"t": items}:
            return items
        case {"i": text}:
            return int(text, 16)
    return encoded


def _upgrade_generator_state(encoded: dict[str, Any]) -> Any:
    """Convert the state of a ``random`` or NumPy generator object to the encoding of ``rng.get_generator_state``."""
    ((kind, state),) = encoded.items()
    if kind == "python":
        version, words, gauss = state
        return {"tuple": [version, {"tuple": words}, gauss]}
    return _upgrade_numpy_state(state)


def _upgrade_numpy_state(state: Any) -> Any:
    match state:
        case {"array": values, "dtype": dtype}:
            import numpy

            return encode(numpy.array(values, dtype=dtype), ())
        case {"int": text}:
            return int(text, 16)
        case dict():
            return {"dict": [[key, _upgrade_numpy_state(value)] for key, value in state.items()]}
    return state


# -- from format 4 to 5 ------------------------------------------------------------------------------------------------


def _upgrade_v4_notes(meta: dict[str, Any], tensors: Tensors) -> None:
    """Add the resume metadata of format 5 (setup state, initial RNG states), with no position in the training loop."""
    notes = json.loads(meta["extra"])
    items = dict(meta["extra_tensors"])
    setup = json.loads(as_bytes(tensors[items[_SETUP]]))
    initial_rng, *_ = msgspec.msgpack.decode(as_bytes(tensors[items[GENERATORS]]))
    set_blob(meta, tensors, _INITIAL_RNG, initial_rng)

    last_used_steps: dict[str, list[int]] = {}
    for kind, usages in notes["living"].items():
        steps = [step for _, step in usages]
        if kind == "roots":
            last_used_steps[kind] = [
                step if root["parameters"] or root["buffers"] else _NOT_IN_USE
                for step, root in zip(steps, meta["roots"], strict=True)
            ]
        else:
            last_used_steps[kind] = [0 if step == _IN_USE else step for step in steps]

    notes = _NOT_RECORDED | notes
    notes |= {
        "set_up": setup | {"life": notes["life"], "generators": notes["first_generators"], "files": []},
        "used": last_used_steps,
        "is_in_loop": True,
        "unsought": (
            f"an older lmres wrote the state (format {meta['format']}), which does not record the position in the"
            " training loop"
        ),
    }
    meta["extra"] = json.dumps(notes)
