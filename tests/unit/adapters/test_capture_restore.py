"""Restore a state in place, and refuse one that does not fit."""

import random
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from lmres.adapters.capture.layout import read
from lmres.adapters.capture.restore import apply
from lmres.adapters.capture.state import TrainingState
from lmres.errors import CaptureError
from tests.unit.adapters import capture_kit as kit


def trained(name: str, steps: int = kit.BEFORE) -> kit.Program:
    return kit.after_steps(name, steps, seeded=5)


@pytest.mark.parametrize("name", sorted(kit.PROGRAMS))
def test_a_new_program_continues_from_the_state(name: str) -> None:
    first = trained(name)
    image = kit.to_bytes(first.state())
    first.run(kit.AFTER)
    end = kit.seen_by_torch(first)
    second = kit.build(name, 77)
    assert kit.from_bytes(second.state(), image) == ()
    assert kit.to_bytes(second.state()) == image
    second.run(kit.AFTER)
    assert kit.seen_by_torch(second) == end


@pytest.mark.parametrize(
    ("name", "steps"),
    [(name, kit.BEFORE) for name in ("sgd-momentum", "adamw-groups", "lbfgs", "adafactor", "scaler", "sequential")]
    + [(name, 0) for name in ("adamw-groups", "sgd-momentum", "adam-tensor-lr", "scaler")],
)
def test_a_program_returns_to_an_earlier_state(name: str, steps: int) -> None:
    first = trained(name, steps)
    image = kit.to_bytes(first.state())
    first.run(kit.AFTER)
    end = kit.seen_by_torch(first)
    first.run(1)
    kit.from_bytes(first.state(), image)
    assert steps or not any(first.optimizer.state.values()), "before the first step an optimizer has no state"
    first.run(kit.AFTER)
    assert kit.seen_by_torch(first) == end


def test_existing_tensors_are_restored_in_place() -> None:
    first, second = trained("adam-tensor-lr"), trained("adam-tensor-lr", 1)
    before = [*second.model.parameters(), *second.model.buffers(), second.optimizer.param_groups[0]["lr"]]
    before += [tensor for state in second.optimizer.state.values() for tensor in state.values()]
    kit.from_bytes(second.state(), kit.to_bytes(first.state()))
    after = [*second.model.parameters(), *second.model.buffers(), second.optimizer.param_groups[0]["lr"]]
    after += [tensor for state in second.optimizer.state.values() for tensor in state.values()]
    assert all(one is other for one, other in zip(before, after, strict=True))
    assert all(parameter.requires_grad for parameter in second.model.first.parameters())


def test_the_image_can_be_released_after_the_restore() -> None:
    first, second = trained("lbfgs"), kit.build("lbfgs", 77)
    own, shared = (bytearray(part) for part in kit.to_bytes(first.state()))
    apply(second.state(), read(memoryview(own), memoryview(shared)))
    before = kit.seen_by_torch(second)
    own[:], shared[:] = bytes(len(own)), bytes(len(shared))
    assert kit.seen_by_torch(second) == before


def test_missing_zero_and_other_gradients_are_restored() -> None:
    first, second = kit.Net(), kit.Net()
    first.scale.grad = torch.tensor(3.0)
    first.first.weight.grad = torch.zeros(8, 6)
    first.first.bias.grad = torch.zeros(8)
    second.first.weight.grad = kept = torch.ones(8, 6)
    second.last.weight.grad = torch.ones(1, 8)
    kit.from_bytes(TrainingState(roots=(second,)), kit.to_bytes(TrainingState(roots=(first,))))
    assert second.scale.grad == 3.0
    assert second.first.weight.grad is kept and not kept.any()
    assert torch.equal(second.first.bias.grad, torch.zeros(8))
    assert second.last.weight.grad is None


@pytest.mark.parametrize("coalesced", [False, True])
def test_sparse_gradients_are_restored(coalesced: bool) -> None:
    first, second = (torch.nn.Embedding(9, 3, sparse=True) for _ in range(2))
    first(torch.tensor([4, 1, 4])).square().sum().backward()
    second(torch.tensor([2])).sum().backward()
    if coalesced:
        first.weight.grad = first.weight.grad.coalesce()
    kit.from_bytes(TrainingState(roots=(second,)), kit.to_bytes(TrainingState(roots=(first,))))
    then, now = first.weight.grad, second.weight.grad
    assert now.is_coalesced() == coalesced
    assert torch.equal(now._indices(), then._indices()) and torch.equal(now._values(), then._values())


def test_all_random_generators_continue() -> None:
    own = torch.Generator()

    def draw() -> list[Any]:
        values = [torch.rand(2).tolist(), random.random(), random.gauss(0, 1), np.random.rand(), np.random.randn()]
        return [*values, torch.rand(1, generator=own).item()]

    kit.seed(3)
    own.manual_seed(3)
    draw()
    state = TrainingState(generators=(own,))
    image = kit.to_bytes(state)
    expected = [draw(), draw()]
    kit.from_bytes(state, image)
    assert [draw(), draw()] == expected


def test_added_objects_and_tensors_are_restored() -> None:
    class Meter:
        def __init__(self, value: float) -> None:
            self.value = {"sum": value, "shape": (1, 2), "kept": torch.full((2,), value)}

        def state_dict(self) -> dict[str, Any]:
            return self.value

        def load_state_dict(self, state: dict[str, Any]) -> None:
            self.value = state

    first = TrainingState(states={"meter": Meter(0.1), "tensor": torch.arange(3), "model": nn.Linear(2, 2)})
    second = TrainingState(
        states={"meter": Meter(0.7), "tensor": torch.zeros(3, dtype=torch.int64), "model": nn.Linear(2, 2)}
    )
    image = kit.to_bytes(first)
    kit.from_bytes(second, image)
    assert kit.to_bytes(second) == image
    assert second.states["meter"].value["shape"] == (1, 2)
    assert torch.equal(second.states["model"].weight, first.states["model"].weight)


def restored_state(state: dict[str, Any], key: str = "") -> Any:
    """Return what comes back of this optimizer state, which belongs to a parameter unless it has a key."""
    first, second = kit.build("sgd", 1), kit.build("sgd", 1)
    first.optimizer.state[key or first.model.scale] = state
    kit.from_bytes(second.state(), kit.to_bytes(first.state()))
    return second.optimizer.state[key or second.model.scale]


def test_references_to_one_tensor_stay_references_to_one_tensor() -> None:
    both = torch.ones(3)
    state = restored_state({"a": both, "b": [both]})
    assert state["a"] is state["b"][0]


def test_strides_are_restored() -> None:
    found = restored_state({"a": torch.arange(6.0).view(2, 3).t()})["a"]
    assert found.stride() == (1, 3)
    assert torch.equal(found, torch.arange(6.0).view(2, 3).t())


def test_optimizer_state_without_a_parameter_is_restored() -> None:
    assert restored_state({"norm": torch.tensor(2.0), "count": 4}, "global") == {"norm": torch.tensor(2.0), "count": 4}


def test_a_setting_that_was_not_captured_keeps_its_value_and_is_noted() -> None:
    first, second = trained("adamw-groups"), kit.build("adamw-groups", 77)
    second.optimizer.param_groups[1]["newer"] = "default"
    notes = kit.from_bytes(second.state(), kit.to_bytes(first.state()))
    assert second.optimizer.param_groups[1]["newer"] == "default"
    assert notes == ("optimizer 0, group 1: settings that were not captured keep their values: newer='default'",)


class Other(torch.optim.SGD):
    pass


def changed(change: Any) -> TrainingState:
    """Return the state of a second program with one difference."""
    program = kit.build("sgd-momentum", 77)
    found = change(program)
    return found if isinstance(found, TrainingState) else program.state()


def with_other_optimizer(program: kit.Program) -> None:
    program.optimizer = Other(program.optimizer.param_groups, lr=0.1)


MISFITS: dict[str, tuple[Any, str]] = {
    "no root": (lambda p: TrainingState(), "the number of models was 1, but is 0 here"),
    "scheduler": (
        lambda p: setattr(p, "scheduler", torch.optim.lr_scheduler.StepLR(p.optimizer, 1)),
        "the number of schedulers was 0, but is 1 here",
    ),
    "missing": (
        lambda p: delattr(p.model, "last"),
        "parameters of model 0 that were captured, but are missing here: 'last.weight', 'last.bias'",
    ),
    "added": (
        lambda p: setattr(p.model, "more", nn.Linear(1, 1)),
        "parameters of model 0 that are here, but were not captured: 'more.weight', 'more.bias'",
    ),
    "shape": (
        lambda p: setattr(p.model, "last", nn.Linear(8, 2)),
        r"parameter 'last.weight' was captured as float32 \[1, 8\], but here it is float32 \[2, 8\]",
    ),
    "dtype": (
        lambda p: setattr(p.model, "last", nn.Linear(8, 1, dtype=torch.float64)),
        r"'last.weight' was captured as float32 \[1, 8\], but here it is float64 \[1, 8\]",
    ),
    "buffer": (lambda p: p.model.register_buffer("seen", torch.zeros(2)), "buffer 'seen' was captured as int64"),
    "optimizer": (with_other_optimizer, "optimizer 0 was captured as SGD, but here it is Other"),
    "groups": (
        lambda p: p.optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]}),
        r"captured with groups of \[3, 8\] parameters, but here it has \[3, 8, 1\]",
    ),
    "other parameter": (
        lambda p: p.optimizer.param_groups[0]["params"].reverse(),
        "parameter 0 of group 0 should be '.*', but is a different tensor",
    ),
    "untied": (
        lambda p: setattr(p.model.third, "weight", p.model.frozen.weight),
        "shares its memory with '.*' here, but was a separate tensor before",
    ),
    "extra": (lambda p: p.average.pop("scale"), "extra tensors that were captured, but are missing here: 'scale'"),
    "generator": (lambda p: TrainingState(roots=(p.model,), optimizers=(p.optimizer,)), "generators was 1, but is 0"),
}


@pytest.mark.parametrize("name", sorted(MISFITS))
def test_a_state_that_does_not_fit_is_refused_before_any_change(name: str) -> None:
    change, words = MISFITS[name]
    image = kit.to_bytes(trained("sgd-momentum").state())
    state = changed(change)
    before = kit.digest(state)
    with pytest.raises(CaptureError, match=words):
        kit.from_bytes(state, image)
    assert kit.digest(state) == before


def test_an_optimizer_may_hold_its_own_views_of_the_parameters() -> None:
    def made(seed: int) -> TrainingState:
        torch.manual_seed(seed)
        model = nn.Linear(2, 3)
        views = [nn.Parameter(parameter.detach().view(-1)) for parameter in model.parameters()]
        optimizer = torch.optim.AdamW(views)
        for view in views:
            view.grad = torch.randn(view.shape)
        optimizer.step()
        optimizer.zero_grad()
        return TrainingState(roots=(model,), optimizers=(optimizer,))

    image = kit.to_bytes(made(1))
    second = made(2)
    kit.from_bytes(second, image)
    assert kit.to_bytes(second) == image


def test_the_message_has_only_the_first_differences() -> None:
    image = kit.to_bytes(TrainingState(roots=(nn.Sequential(*(nn.Linear(2, 2) for _ in range(9))),)))
    with pytest.raises(CaptureError, match="and 14 more") as raised:
        kit.from_bytes(TrainingState(roots=(nn.Sequential(*(nn.Linear(3, 3) for _ in range(9))),)), image)
    assert len(str(raised.value)) < 700


def test_other_kinds_of_scheduler_and_scaler() -> None:
    first, second = trained("step"), kit.build("exponential", 1)
    with pytest.raises(CaptureError, match="scheduler 0 was captured as StepLR, but here it is ExponentialLR"):
        kit.from_bytes(second.state(), kit.to_bytes(first.state()))
    first, second = trained("scaler"), kit.build("scaler", 1)
    second.scaler = torch.amp.GradScaler("cpu", enabled=False)
    with pytest.raises(CaptureError, match="gradient scaler 0 was captured with enabled=True"):
        kit.from_bytes(second.state(), kit.to_bytes(first.state()))


def test_a_disabled_scaler() -> None:
    scalers = [torch.amp.GradScaler("cpu", enabled=False) for _ in range(2)]
    kit.from_bytes(TrainingState(scalers=(scalers[1],)), kit.to_bytes(TrainingState(scalers=(scalers[0],))))


def test_an_object_that_rejects_its_state_raises_a_capture_error() -> None:
    class Odd:
        def state_dict(self) -> dict[str, Any]:
            return {}

        def load_state_dict(self, state: dict[str, Any]) -> None:
            raise KeyError("x")

    state = TrainingState(states={"odd": Odd()})
    with pytest.raises(CaptureError, match="restored only in part: KeyError"):
        kit.from_bytes(state, kit.to_bytes(state))


def test_optimizer_state_that_exists_before_the_first_step_keeps_its_memory() -> None:
    """TorchTitan can create Adam's moments in pinned host memory. New tensors would not fit into the device's."""

    def build() -> tuple[nn.Module, torch.optim.Optimizer, np.ndarray]:
        model = nn.Linear(3, 1, bias=False)
        optimizer = torch.optim.Adam(model.parameters())
        memory = np.zeros((2, 1, 3), np.float32)
        first, second = map(torch.from_numpy, memory)
        optimizer.state[model.weight] = {"step": torch.zeros(()), "exp_avg": first, "exp_avg_sq": second}
        return model, optimizer, memory

    model, optimizer, memory = build()
    model(torch.ones(3)).backward()
    optimizer.step()
    optimizer.zero_grad()
    new_model, new_optimizer, new_memory = build()
    image = kit.to_bytes(TrainingState(roots=(model,), optimizers=(optimizer,)))
    assert kit.from_bytes(TrainingState(roots=(new_model,), optimizers=(new_optimizer,)), image) == ()
    assert memory.all() and np.array_equal(new_memory, memory)
    restored = new_optimizer.state[new_model.weight]
    assert all(np.shares_memory(restored[name].numpy(), new_memory) for name in ("exp_avg", "exp_avg_sq"))
