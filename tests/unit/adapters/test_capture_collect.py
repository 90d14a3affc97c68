"""Collect a training state, and refuse what cannot be captured."""

import json
import random
import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from lmres.adapters.capture import collect as collect_module
from lmres.adapters.capture import copy, layout
from lmres.adapters.capture.collect import Collector, collect
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.layout import plan_layout, replica_signature
from lmres.adapters.capture.state import CollectedState, TrainingState
from lmres.errors import CaptureError
from tests.unit.adapters import capture_kit as kit


def names(items: tuple) -> list[str]:
    return [item.name for item in items]


def test_parameters_and_optimizer_state_are_shared_and_the_rest_is_own() -> None:
    program = kit.after_steps("adamw-groups")
    snapshot = collect(program.state())
    assert names(snapshot.shared)[:3] == ["r0.p.scale", "r0.p.nothing", "r0.p.first.weight"]
    kinds = [name.split(".")[0][0] for name in names(snapshot.shared)]
    assert kinds == sorted(kinds, reverse=True), "first all parameters, then all optimizer state"
    assert "o0.g0.0.exp_avg" in names(snapshot.shared)
    assert {"r0.b.seen", "r0.b.mask", "r0.b.norm.running_var", "rng.cpu", "g0"} <= set(names(snapshot.own))
    json.dumps(snapshot.meta, allow_nan=False)


def test_tied_parameters_are_one_item() -> None:
    snapshot = collect(TrainingState(roots=(kit.Net(),)))
    parameters = dict(snapshot.meta["roots"][0]["parameters"])
    assert parameters["third.weight"] == parameters["second.weight"] == "r0.p.second.weight"
    assert names(snapshot.shared).count("r0.p.second.weight") == 1


def test_a_tensor_of_the_program_that_is_a_parameter_is_not_stored_again() -> None:
    model = nn.Linear(3, 3)
    snapshot = collect(
        TrainingState(roots=(model,), extra_tensors={"alias": model.weight.data, "flat": model.weight.view(-1)})
    )
    assert snapshot.meta["extra_tensors"] == [["alias", "r0.p.weight"], ["flat", "x.flat"]]


def test_views_of_one_storage_are_separate_items() -> None:
    flat = torch.arange(12.0)
    model = nn.Module()
    model.a, model.b = nn.Parameter(flat[:6].view(2, 3)), nn.Parameter(flat[6:])
    assert names(collect(TrainingState(roots=(model,))).shared) == ["r0.p.a", "r0.p.b"]


def test_a_parameter_that_only_an_optimizer_has() -> None:
    lonely = nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([lonely], lr=0.1)
    snapshot = collect(TrainingState(optimizers=(optimizer,)))
    assert names(snapshot.shared) == ["o0.g0.p0"]
    assert snapshot.shared[0].is_parameter


@pytest.mark.parametrize(("value", "stored"), [(0.0, None), (-0.0, "grad.r0.p.weight"), (2.0, "grad.r0.p.weight")])
def test_gradients_are_missing_zero_or_tensors(value: float, stored: str | None) -> None:
    model = nn.Linear(2, 2)
    model.weight.grad = torch.full((2, 2), value)
    snapshot = collect(TrainingState(roots=(model,)))
    assert snapshot.meta["grads"] == {"r0.p.weight": stored}


@pytest.mark.parametrize(
    ("tensor", "words"),
    [
        (torch.eye(3).to_sparse(), "sparse"),
        (torch.empty(3, device="meta"), "device 'meta'"),
        (torch.empty(3, dtype=torch.bits8), "bits8"),
    ],
)
def test_an_unsupported_tensor_raises_an_error_with_its_name(tensor: torch.Tensor, words: str) -> None:
    model = nn.Module()
    model.register_buffer("odd", tensor)
    with pytest.raises(CaptureError, match=rf"buffer 'odd'.*model 0.*{words}"):
        collect(TrainingState(roots=(model,)))


def test_a_tensor_class_with_its_own_operations_is_refused() -> None:
    class Own(torch.Tensor):
        @classmethod
        def __torch_function__(cls, func, types, args=(), kwargs=None):
            return super().__torch_function__(func, types, args, kwargs or {})

    with pytest.raises(CaptureError, match=r"tensor 'odd'.*Own"):
        collect(TrainingState(extra_tensors={"odd": torch.ones(2).as_subclass(Own)}))


def test_a_tensor_class_that_only_adds_attributes_is_captured() -> None:
    class Named(nn.Parameter):
        pass

    model = nn.Module()
    model.a = Named(torch.ones(2))
    assert names(collect(TrainingState(roots=(model,))).shared) == ["r0.p.a"]


def test_a_parameter_without_a_size_is_refused() -> None:
    with pytest.raises(CaptureError, match="no size yet"):
        collect(TrainingState(roots=(nn.LazyLinear(3),)))


def test_an_unsupported_value_raises_an_error_with_its_place() -> None:
    program = kit.after_steps("sgd-momentum")
    next(iter(program.optimizer.state.values()))["odd"] = {"deep": [object()]}
    with pytest.raises(CaptureError, match=r"optimizer 0.*SGD.*group 0.*odd: deep: 0.*builtins.object"):
        collect(program.state())


def test_optimizer_state_of_a_parameter_without_group_is_refused() -> None:
    program = kit.build("sgd", 1)
    program.optimizer.state[torch.ones(5)] = {"a": torch.ones(1)}
    with pytest.raises(CaptureError, match=r"\[5\].*not in its param_groups"):
        collect(program.state())


def test_a_scaler_between_unscale_and_update_is_refused() -> None:
    program = kit.build("scaler", 1)
    program.scaler.scale(program.loss()).backward()
    program.scaler.unscale_(program.optimizer)
    with pytest.raises(CaptureError, match=r"scaler 0.*between"):
        collect(program.state())


def test_an_added_object_without_the_protocol_is_refused() -> None:
    with pytest.raises(CaptureError, match=r"'mine'.*object"):
        collect(TrainingState(states={"mine": object()}))


def test_an_error_of_the_program_becomes_a_capture_error() -> None:
    class Bad:
        def state_dict(self) -> dict:
            raise ZeroDivisionError("of the program")

        def load_state_dict(self, state: dict) -> None: ...

    with pytest.raises(CaptureError, match="ZeroDivisionError: of the program"):
        collect(TrainingState(states={"mine": Bad()}))


def test_collecting_does_not_change_the_program() -> None:
    twins = []
    for captured in (True, False):
        program = kit.build("adamw-groups", 3)
        collector = Collector()
        for _ in range(4):
            if captured:
                versions = [tensor._version for tensor in program.model.state_dict().values()]
                plan_layout(collector.collect(program.state()))
                assert versions == [tensor._version for tensor in program.model.state_dict().values()]
            program.step()
        twins.append((kit.seen_by_torch(program), torch.rand(1).item(), random.random(), np.random.rand()))
    assert twins[0] == twins[1]
    assert torch.is_grad_enabled()


def test_the_programs_torch_modes_and_defaults_do_not_matter() -> None:
    from torch.overrides import TorchFunctionMode
    from torch.utils._python_dispatch import TorchDispatchMode

    seen = []

    class Functions(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **(kwargs or {}))

    class Dispatches(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **(kwargs or {}))

    program = kit.after_steps("kept-grads", seeded=3)
    expected = kit.digest(program.state())
    state = program.state()
    with Functions(), Dispatches():
        found = kit.to_bytes(state)
    assert seen == []
    torch.set_default_dtype(torch.float64)
    try:
        assert kit.digest(state) == expected
    finally:
        torch.set_default_dtype(torch.float32)
    assert found == kit.to_bytes(state)


class TestReusedItems:
    """A collector must return the same as a new one."""

    def same(self, collector: Collector, program: kit.Program) -> bool:
        found, fresh = collector.collect(program.state()), collect(program.state())
        assert found.meta == fresh.meta
        for part in ("shared", "own"):
            pairs = list(zip(getattr(found, part), getattr(fresh, part), strict=True))
            assert [one.name for one, _ in pairs] == [other.name for _, other in pairs]
            for one, other in pairs:
                assert one.tensor.shape == other.tensor.shape
                if not one.name.startswith(("rng", "g0")):
                    assert one.tensor.data_ptr() == other.tensor.data_ptr(), one.name
        before = collector._cached_items
        collector.collect(program.state())
        return before is collector._cached_items

    @pytest.mark.parametrize("name", ["sgd", "adamw-groups", "adafactor", "lbfgs", "radam", "asgd"])
    def test_after_each_step(self, name: str) -> None:
        program, collector = kit.build(name, 1), Collector()
        for _ in range(4):
            assert self.same(collector, program)
            program.step()

    def test_steady_state_is_not_built_again(self) -> None:
        program, collector = kit.after_steps("adamw-groups"), Collector()
        first = collector.collect(program.state())
        program.step()
        assert collector.collect(program.state()).shared is first.shared

    def test_other_roots_and_optimizers(self) -> None:
        collector = Collector()
        for name in ("adamw-groups", "sgd", "adamw-groups"):
            program = kit.build(name, 1)
            self.same(collector, program)


class Snapshots:
    """Takes successive snapshots with the same caches and buffers, as a worker does."""

    def __init__(self) -> None:
        self.collector = Collector()
        self.copier = Copier()
        self.own = memoryview(bytearray(1 << 16))
        self.shared = memoryview(bytearray(1 << 16))

    def store(self, snapshot: CollectedState) -> tuple[object, ...]:
        """Return the stored bytes, and everything else that the vault and the checks learn about a snapshot."""
        plan = plan_layout(snapshot)
        result = self.copier.start(snapshot, plan, shared=self.shared, own=self.own, wants_checksum=True).finish()
        assert not result.torn_reason
        return (
            bytes(self.own[: plan.own_bytes]),
            bytes(self.shared[: plan.shared_bytes]),
            result.checksum,
            replica_signature(snapshot, "machine"),
            [(item.name, item.is_parameter, item.is_mask) for item in snapshot.shared],
        )

    def take(self, program: kit.Program) -> tuple[object, ...]:
        self.own[:] = bytes(len(self.own))  # a copy does not write the padding
        return self.store(self.collector.collect(program.state()))


def rename(table: dict, old: str, new: str) -> None:
    """Rename an entry, and keep its position."""
    entries = [(new if name == old else name, value) for name, value in table.items()]
    table.clear()
    table.update(entries)


def set_data(tensor: torch.Tensor, data: torch.Tensor) -> None:
    tensor.data = data


Change = Callable[[nn.Module, torch.optim.Optimizer], object]
CHANGES: dict[str, Change] = {
    "parameter replaced": lambda model, _: setattr(model.first, "weight", nn.Parameter(torch.randn(8, 6))),
    "parameter renamed": lambda model, _: rename(model.first._parameters, "bias", "shift"),
    "parameter resized": lambda model, _: set_data(model.first.bias, model.first.bias.data[:4]),
    "parameter transposed": lambda model, _: set_data(model.second.weight, model.second.weight.data.t()),
    "parameter cast": lambda model, _: model.first.double(),
    "parameter reinterpreted": lambda model, _: set_data(model.frozen.bias, model.frozen.bias.data.view(torch.int32)),
    "parameter frozen": lambda model, _: model.first.requires_grad_(False),
    "parameter unfrozen": lambda model, _: model.frozen.requires_grad_(True),
    "parameter untied": lambda model, _: setattr(model.third, "weight", nn.Parameter(model.third.weight.clone())),
    "storage swapped": lambda model, _: set_data(model.first.bias, torch.randn(8)),
    "storage shared": lambda model, _: set_data(model.first.bias, model.frozen.bias.data),
    "gradient kept": lambda model, _: setattr(model.scale, "grad", torch.ones(())),
    "buffer added": lambda model, _: model.register_buffer("late", torch.ones(2)),
    "buffer replaced": lambda model, _: setattr(model, "mask", torch.ones(1, 8).expand(4, 8)),
    "buffer removed": lambda model, _: delattr(model, "seen"),
    "buffer moved": lambda model, _: model.drop.register_buffer(
        "num_batches_tracked", model.norm._buffers.pop("num_batches_tracked")
    ),
    "buffer made persistent": lambda model, _: model.register_buffer("seen", model.seen),
    "module added": lambda model, _: setattr(model, "extra", nn.Linear(2, 2)),
    "module removed": lambda model, _: delattr(model, "frozen"),
    "module renamed": lambda model, _: rename(model._modules, "first", "input"),
    "class replaced": lambda model, _: setattr(model, "__class__", type("Other", (kit.Net,), {})),
    "state_dict hook added": lambda model, _: model.first._register_state_dict_hook(lambda *_: None),
    "state appears": lambda model, optimizer: optimizer.state[model.frozen.bias].update(exp_avg=torch.ones(8)),
    "empty state filled": lambda model, optimizer: optimizer.state[model.frozen.weight].update(step=torch.ones(())),
    "state replaced": lambda model, optimizer: optimizer.state[model.scale].update(exp_avg=torch.ones(())),
    "state renamed": lambda model, optimizer: rename(optimizer.state[model.scale], "exp_avg", "mean"),
    "state gets a number": lambda model, optimizer: optimizer.state[model.scale].update(more=3),
    "state removed": lambda model, optimizer: optimizer.state.pop(model.scale),
    "state cleared": lambda _, optimizer: optimizer.state.clear(),
    "state loaded": lambda _, optimizer: optimizer.load_state_dict(optimizer.state_dict()),
    "global state added": lambda _, optimizer: optimizer.state.update(named=torch.ones(3)),
    "group added": lambda _, optimizer: optimizer.add_param_group({"params": [nn.Parameter(torch.ones(2))]}),
    "group shortened": lambda _, optimizer: optimizer.state.pop(optimizer.param_groups[0]["params"].pop(0)),
    "hyperparameter changed": lambda _, optimizer: optimizer.param_groups[0].update(lr=0.5),
    "rank-local part grows": lambda _, optimizer: optimizer.param_groups[0].update(weights=torch.ones(100)),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_the_snapshot_after_a_change_equals_one_without_caches(change: Change, monkeypatch: pytest.MonkeyPatch) -> None:
    program = kit.after_steps("adamw-groups")
    model, optimizer = program.model, program.optimizer
    monkeypatch.setattr(collect_module, "MASKED_PARAMETER_IDS", {id(model.first.bias), id(model.frozen.bias)})
    known = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
    optimizer.param_groups[-1]["params"] += [each for each in model.frozen.parameters() if id(each) not in known]
    optimizer.state[model.frozen.weight] = {}
    snapshots = Snapshots()
    assert snapshots.take(program) == snapshots.take(program)

    change(model, optimizer)
    assert snapshots.take(program) == Snapshots().take(program)


def test_an_unchanged_model_is_not_described_again(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: Counter[str] = Counter()

    def count_calls(owner: object, name: str) -> None:
        function = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *args: calls.update([name]) or function(*args))

    count_calls(collect_module, "_StaticItems")
    count_calls(copy, "_plan_shared_copy")
    for name in ("_assign_shared_offsets", "_encode_cached_meta", "_hash_shared_structure"):
        count_calls(layout, name)

    program, snapshots = kit.after_steps("adamw-groups"), Snapshots()
    for _ in range(3):
        snapshots.take(program)
        program.step()
    assert list(calls.values()) == [1] * 5
    program.model.register_buffer("late", torch.ones(2))
    snapshots.take(program)
    assert list(calls.values()) == [2] * 5


def test_cached_results_apply_only_to_the_same_items_and_machine() -> None:
    snapshot = collect(kit.after_steps("adamw-groups").state())
    Snapshots().store(snapshot)
    shortened = replace(snapshot, shared=snapshot.shared[1:])
    assert Snapshots().store(shortened) == Snapshots().store(replace(shortened, cache=None))
    assert replica_signature(snapshot, "machine") != replica_signature(snapshot, "another")


def test_collecting_from_another_thread_is_the_same() -> None:
    program = kit.after_steps("adamw-groups")
    found = []
    thread = threading.Thread(target=lambda: found.append(kit.to_bytes(program.state())))
    thread.start()
    thread.join()
    assert found == [kit.to_bytes(program.state())]
