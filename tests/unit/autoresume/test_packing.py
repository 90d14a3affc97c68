"""Long containers of small objects are stored as tables, and come back with the same values and the same sharing."""

import collections
import dataclasses
import enum
import itertools
import pathlib
import string
import subprocess
import sys
import threading
import time
import tracemalloc
import types
from collections.abc import Callable, Iterator
from typing import Any

import msgspec
import numpy as np
import pytest
import torch

from lmres.adapters.capture import packed_format, values
from lmres.adapters.capture.packing import stack_rows
from lmres.adapters.declared import states
from lmres.adapters.variables import compare, nodes
from lmres.adapters.variables.locations import find_locations
from lmres.adapters.variables.nodes import GraphNode, Kind
from lmres.adapters.variables.serialization import restore_objects, serialize_objects
from lmres.adapters.variables.walk import walk
from lmres.adapters.variables.write import GraphWriter, WriteRules
from lmres.adapters.variables.write_tensors import TensorWriter
from lmres.autoresume.program.process import shift_timestamps
from lmres.autoresume.resume.restoring.warmup_objects import WarmupObjects
from lmres.errors import CaptureError
from tests.unit.autoresume.variables_kit import Program, carry, carry_new

COUNT = 300
FEW_NODES = 40
FIELDS = ("state", "action", "reward", "next_state", "extra")
Transition = collections.namedtuple("Transition", FIELDS)
Renamed = collections.namedtuple("Experience", FIELDS)
Record = dataclasses.make_dataclass("Record", FIELDS)
Slotted = dataclasses.make_dataclass("Slotted", FIELDS, slots=True, frozen=True)
Record.__module__ = Slotted.__module__ = __name__


class Plain:
    def __init__(self, *fields: object) -> None:
        vars(self).update(zip(FIELDS, fields, strict=False))


class Color(enum.Enum):
    RED = 1


REGISTERED_ROWS: dict[str, Callable[..., Any]] = {
    "tuple": lambda *fields: fields,
    "list": lambda *fields: list(fields),
    "dict": lambda *fields: dict(zip(FIELDS, fields, strict=True)),
    "named tuple": Transition,
    "named tuple under another name": Renamed,
    "dataclass": Record,
    "frozen dataclass with slots": Slotted,
}
ROWS = REGISTERED_ROWS | {
    "object": Plain,
    "namespace": lambda *fields: types.SimpleNamespace(**dict(zip(FIELDS, fields, strict=True))),
}
CONTAINERS: dict[str, Callable[[Iterator[Any]], Any]] = {
    "list": list,
    "deque": lambda rows: collections.deque(rows, maxlen=COUNT + 1),
    "dict": lambda rows: {(number, "key"): row for number, row in enumerate(rows)},
}
OBSERVATIONS: dict[str, Callable[[int], Any]] = {
    "array": lambda number: np.arange(8, dtype="f4") / (number + 1),
    "tensor": lambda number: torch.arange(8.0).view(1, 8) / (number + 1),
}
EXTRAS = [
    *(None, True, 1, 1.0, -0.0, float("nan"), 1 << 70, "text", "\ud800", "long" * 300, b"raw" * 30, (), [], {}),
    *({1: "a"}, {True: "a"}, {"b": 1, "a": 2}, {"a": 1, "b": 2}, list(range(50)), [(1, 2.5), {"deep": [np.int8(3)]}]),
    *(np.float32("nan"), np.float64(0.1), np.bool_(True), np.uint64(1 << 63), np.complex64(1j), np.float16(2)),
    *(np.array(3), np.zeros((0, 2)), np.arange(6, dtype=">i4").reshape(2, 3).T, np.arange(9.0)[::2], np.array(["ab"])),
    *(torch.tensor(3), torch.ones(2, dtype=torch.bfloat16), torch.rand(2, 3, 4).permute(2, 0, 1), torch.rand(9)[1:5]),
]


def transitions(make_row: Callable[..., Any], observe: Callable[[int], Any] = OBSERVATIONS["array"]) -> Iterator[Any]:
    state = observe(0)
    for number in range(COUNT):
        next_state = observe(number + 1)
        yield make_row(state, number % 4, np.float32(number / 7), next_state, EXTRAS[number % len(EXTRAS)])
        state = next_state


def described(value: Any, seen: dict[int, int]) -> object:
    """Return the types, the bits and the pattern of sharing of a nested value."""
    is_immutable = isinstance(value, (tuple, str, bytes, int, float, np.generic, type(None)))
    if not is_immutable:
        if id(value) in seen:
            return seen[id(value)]
        seen[id(value)] = len(seen)
    if isinstance(value, torch.Tensor):
        return value.dtype, value.shape, value.stride(), value.storage_offset(), value.tolist()
    if isinstance(value, (np.ndarray, np.generic)):
        return type(value), value.dtype.str, value.shape, value.tobytes()
    if isinstance(value, (list, tuple, collections.deque)):
        return type(value), getattr(value, "maxlen", None), [described(item, seen) for item in value]
    if isinstance(value, dict):
        return type(value), [(described(key, seen), described(item, seen)) for key, item in value.items()]
    if hasattr(value, "extra"):
        return type(value), [described(getattr(value, name), seen) for name in FIELDS]
    return type(value), ascii(value)


def assert_same(now: object, then: object) -> None:
    assert described(now, {}) == described(then, {})


def carry_packed(make: Callable[[], Any]) -> tuple[Any, Any]:
    earlier, later = Program({}), Program({})
    earlier.held["new"] = make()
    capture = earlier.capture()
    assert len(capture.graph) < COUNT // 3
    assert not later.restore(capture)
    return earlier.held["new"], later.held["new"]


@pytest.mark.parametrize("observation", OBSERVATIONS)
@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("row", ROWS)
def test_a_buffer_comes_back_bit_for_bit_with_its_sharing(row: str, container: str, observation: str) -> None:
    then, now = carry_packed(lambda: CONTAINERS[container](transitions(ROWS[row], OBSERVATIONS[observation])))
    assert_same(now, then)


@pytest.mark.parametrize("observation", OBSERVATIONS)
@pytest.mark.parametrize("row", ["tuple", "dict", "dataclass"])
def test_objects_stay_shared_with_variables_and_with_other_buffers(row: str, observation: str) -> None:
    def make() -> Any:
        rows = list(transitions(ROWS[row], OBSERVATIONS[observation]))
        observations = [OBSERVATIONS[observation](number) for number in range(COUNT)]
        nested = [{"inner": observations[:]}, *rows]
        return [rows[7], observations[9], rows, rows[::-1], observations, observations[1:], nested, nested[0]]

    then, now = carry_packed(make)
    assert_same(now, then)


def test_a_restored_array_has_its_own_memory() -> None:
    _, now = carry_packed(lambda: [np.zeros(3) for _ in range(COUNT)])
    assert all(array.base is None and array.flags.writeable for array in now)


def test_values_and_subclasses_of_containers_are_packed() -> None:
    def make() -> Any:
        rows = {number: (Color.RED, pathlib.Path("a"), np.str_("b")) for number in range(COUNT)}
        return [collections.OrderedDict(rows), collections.defaultdict(list, rows)]

    then, now = carry(dict, lambda held: held.update(new=make()))[:2]
    assert now == then and now["new"][1].default_factory is list


def test_objects_of_the_setup_are_restored_in_place() -> None:
    def set_up() -> Any:
        return {"env": Plain(threading.Lock(), 0), "first": np.ones(3), "data": list(range(999)), "memory": []}

    def loop(held: Any) -> None:
        held["env"].action = 5
        held["memory"] += [(held["env"], held["first"], held["data"], np.zeros(2)) for _ in range(COUNT)]

    earlier, later = Program(set_up()), Program(set_up())
    before = dict(later.held)
    loop(earlier.held)
    capture = earlier.capture()
    assert len(capture.graph) < FEW_NODES and not later.restore(capture)
    assert all(later.held[name] is before[name] for name in before) and before["env"].action == 5
    assert list(map(id, before["memory"][17][:3])) == [id(before[name]) for name in ("env", "first", "data")]


def test_tensors_that_share_memory_still_do() -> None:
    def loop(held: Any) -> None:
        whole, other = torch.zeros(4), torch.zeros(4)
        held["variable"] = torch.zeros(4)
        held["memory"] = [whole, whole[2:], held["table"][1], held["variable"].detach(), other]
        held["part"] = other[1:]
        held["memory"] += [torch.zeros(4) for _ in range(COUNT)]

    _, now, differences = carry(lambda: {"table": torch.zeros(2, 4)}, loop)
    for owner in (now["memory"][0], now["table"], now["variable"], now["memory"][4]):
        owner.add_(1)
    assert not differences and all(alias.all() for alias in (*now["memory"][:4], now["part"]))
    assert not now["memory"][5].any()


def test_an_array_stays_shared_with_the_object_of_a_library() -> None:
    def make() -> Any:
        memory = [(np.zeros(2),) for _ in range(COUNT)]
        return memory, string.Template(memory[3][0])

    _, (memory, holder) = carry_packed(make)
    assert holder.template is memory[3][0]


def linked() -> list[Plain]:
    rows = [Plain(np.zeros(2), None) for _ in range(COUNT)]
    for row, following in itertools.pairwise(rows):
        row.action = following
    return rows


def test_records_that_refer_to_each_other_keep_their_nodes() -> None:
    _, now, differences = carry_new(linked)
    assert not differences and now[5].action is now[6]


def test_an_item_that_cannot_be_restored_is_named() -> None:
    def make() -> Any:
        rows = [Plain(np.zeros(2), None) for _ in range(COUNT)]
        rows[5].action = iter(memoryview(b"ab"))
        return rows

    (difference,) = carry_new(make).differences
    assert difference.path == "held['new'][5].action"


def edited(capture: Any, edit: Callable[[Any], None]) -> Any:
    (pool,) = (node for node in capture.graph if node.label == nodes.PACKED_POOL)
    tables = packed_format.decode_tables(pool.data[0])
    edit(tables)
    pool.data[0] = packed_format.encode(tables)
    return capture


@pytest.mark.parametrize("label", ["subprocess:Popen", "os:system", "builtins:type", "this:Module", f"{__name__}:Gone"])
@pytest.mark.parametrize("row", ["named tuple", "dataclass"])
def test_a_table_creates_only_records_of_the_program(row: str, label: str) -> None:
    earlier, later = Program([]), Program([])
    earlier.held.extend(transitions(ROWS[row]))
    assert subprocess.Popen
    (difference,) = later.restore(edited(earlier.capture(), lambda tables: setattr(tables[-1], "label", label)))
    assert difference.is_unreadable and later.held == [] and "this" not in sys.modules


def test_a_table_cannot_turn_bytes_into_pointers() -> None:
    earlier, later = Program([]), Program([])
    earlier.held.extend(np.zeros(1) for _ in range(COUNT))
    (difference,) = later.restore(edited(earlier.capture(), lambda tables: setattr(tables[0], "dtype", "O")))
    assert difference.is_unreadable and later.held == []


def test_a_credential_of_the_setup_is_withheld_from_a_buffer() -> None:
    secret = "s3cr3t-0123456789-abcdef"
    program = Program({"api_key": secret, "log": []})
    program.held["log"] += [{"url": f"https://host/?key={secret}", "x": np.zeros(1)} for _ in range(COUNT)]
    graph = walk(program.roots, program.baseline).graph
    assert secret.encode() not in program.baseline.strings.encode(graph)


def test_a_credential_that_the_loop_has_put_into_a_record_is_withheld() -> None:
    secret = "r3fr3sh3d-0123456789-abcdef"
    program = Program([])
    program.held.extend({"access_token": secret, "step": step} for step in range(COUNT))
    assert secret.encode() not in program.baseline.strings.encode(walk(program.roots, program.baseline).graph)


def test_timestamps_in_records_follow_the_clock_of_the_new_host() -> None:
    earlier, later = Program([]), Program([])
    earlier.held.extend(types.SimpleNamespace(start=1e6 + step, loss=1e6) for step in range(COUNT))
    capture = earlier.capture()
    before_s = time.monotonic()
    shift_timestamps(capture.graph, capture.first, (1e6, 1e6 + COUNT), lambda name: 0, is_new_job=False)
    assert not later.restore(capture)
    assert before_s <= later.held[0].start + COUNT + 1e-6 <= time.monotonic() + 1e-3 and later.held[0].loss == 1e6


def test_a_warm_up_range_gets_whole_records_without_the_tensors() -> None:
    earlier, later = Program([]), Program([])
    earlier.held.extend((np.zeros(999), torch.zeros(999), step) for step in range(COUNT))
    graph, first, _ = earlier.capture()
    objects = WarmupObjects(graph)
    rules = WriteRules(skipped_nodes=objects.preserved, stand_in=objects.stand_in)
    GraphWriter(graph, TensorWriter({}), rules, first, later.set_up).write(later.roots)
    array, tensor, step = later.held[-1]
    assert step == COUNT - 1 and array.shape == tensor.shape == (999,) and array.all() and tensor.all()


def test_a_block_that_was_not_sent_only_affects_its_buffer() -> None:
    earlier, later = Program({"log": [], "memory": []}), Program({"log": [], "memory": []})
    earlier.held["log"] += [{"step": step} for step in range(COUNT)]
    earlier.held["memory"] += [(np.zeros(2),) for _ in range(COUNT)]
    capture = earlier.capture()
    blocks = {index for index, node in enumerate(capture.graph) if node.kind is Kind.ARRAY}
    (difference,) = later.restore(capture, skipped_nodes=blocks)
    assert difference.path == "held['memory']" and later.held == {"log": earlier.held["log"], "memory": []}


def test_a_packed_container_is_one_location_with_its_length() -> None:
    program = Program({})
    program.held.update({number: np.int64(number) for number in range(COUNT)})
    graph = program.capture().graph
    (location,) = find_locations(graph).values()
    assert not location.has_entries and nodes.length_of(graph, graph[location.part[0]]) == COUNT


def test_the_state_of_a_stream_is_packed() -> None:
    rows = list(transitions(Transition))
    data, graph = serialize_objects({"rows": rows})
    assert len(graph) < COUNT // 3
    assert_same(restore_objects(data, {"rows": []})["rows"], rows)


def test_the_records_of_an_older_format_are_restored() -> None:
    earlier, later = Program([]), Program([])
    earlier.held.append(7)
    capture = earlier.capture()
    older = [{"step": step} for step in range(COUNT)]
    capture.graph[2].items = [[len(capture.graph)], 7]
    capture.graph.append(GraphNode(Kind.VALUE, "Records", data=nodes.encode(older)))
    assert not later.restore(capture) and later.held == [*older, 7]
    later.held.pop()
    assert list(compare.differences(capture.graph, capture.first, walk(later.roots, later.baseline).graph))


def test_a_walk_needs_less_memory_than_the_buffer() -> None:
    program = Program(collections.deque())
    tracemalloc.start()
    try:
        program.held.extend((np.zeros(8, "f4"), step % 4, 1.0, np.zeros(8, "f4"), False) for step in range(20_000))
        buffer_bytes, _ = tracemalloc.get_traced_memory()
        nodes.encode(walk(program.roots, program.baseline).graph)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 2 * buffer_bytes


def encode_state(state: object) -> tuple[Any, dict[str, torch.Tensor]]:
    items: dict[str, torch.Tensor] = {}

    def put(tensor: torch.Tensor, path: object) -> str:
        items[str(path)] = tensor.clone()
        return str(path)

    encoded = values.encode(state, ("state",), put, put_rows=lambda rows, path: put(stack_rows(rows), path))
    return msgspec.json.decode(msgspec.json.encode(encoded)), items


def encodable(make_row: Callable[..., Any]) -> Callable[..., Any]:
    """Leave out the strings that this test's JSON cannot hold."""
    return lambda *fields: make_row(*fields[:-1], None if type(fields[-1]) is str else fields[-1])


@pytest.mark.parametrize("observation", OBSERVATIONS)
@pytest.mark.parametrize("container", CONTAINERS)
@pytest.mark.parametrize("row", REGISTERED_ROWS)
def test_a_registered_buffer_comes_back_bit_for_bit(row: str, container: str, observation: str) -> None:
    then = CONTAINERS[container](transitions(encodable(ROWS[row]), OBSERVATIONS[observation]))
    now = CONTAINERS[container](iter(()))
    registered: dict[str, Any] = {}
    states.register(registered, "then", then, None)
    states.register(registered, "now", now, None)
    encoded, items = encode_state(registered["then"].state_dict())
    assert len(items) < FEW_NODES
    registered["now"].load_state_dict(values.decode(encoded, lambda name, _: items[name]))
    assert_same(now, then)


def test_a_few_registered_records_may_hold_large_tensors() -> None:
    then = [Transition(torch.rand(1 << 15), 1, 0.5, None, {3}), Record(1, 2, 3, 4, 5)]
    encoded, items = encode_state(then)
    assert_same(values.decode(encoded, lambda name, _: items[name]), then)


def test_the_state_dicts_of_models_and_optimizers_keep_their_items() -> None:
    tensors = {f"layer{number}": torch.zeros(1) for number in range(COUNT)}
    optimizer = {"state": {number: {"step": torch.zeros(1)} for number in range(COUNT)}, "param_groups": []}
    assert len(encode_state([tensors, optimizer])[1]) == 2 * COUNT


@pytest.mark.parametrize("label", [b"subprocess:Popen", b"os:stat_result", b"this:Module"])
def test_a_registered_state_creates_only_records_of_the_program(label: bytes) -> None:
    encoded, items = encode_state(Record(1, 2, 3, 4, 5))
    ((name, raw),) = items.items()
    tables, columns = msgspec.msgpack.decode(raw.numpy().tobytes())
    tables[-1][2] = label.decode()
    items[name] = torch.frombuffer(bytearray(packed_format.encode([tables, columns])), dtype=torch.uint8)
    with pytest.raises(CaptureError, match="no such named tuple or dataclass"):
        values.decode(encoded, lambda name, _: items[name])
    assert "this" not in sys.modules
