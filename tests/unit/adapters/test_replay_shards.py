"""Replaying sharded and compiled models, with generated parameters."""

import contextlib
import random
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch._dynamo.testing import CompileCounter
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._python_dispatch import TorchDispatchMode

from lmres.adapters.detectors.replay.parts import ReplayCatalog
from lmres.adapters.spi.replay_copy import ReplayGuard
from tests.e2e.programs.scout import layouts
from tests.support.messages import mentions
from tests.unit.adapters.replay_kit import Rank, Traces, differing

pytestmark = pytest.mark.filterwarnings("ignore:FSDP2-wrapped module")

STEPS = 11
MODULES = 42


@contextlib.contextmanager
def as_rank(number: int) -> Iterator[None]:
    """One rank of four. The other ranks do not run."""
    dist.init_process_group("fake", rank=number, world_size=4, store=FakeStore())
    try:
        yield
    finally:
        dist.destroy_process_group()


def trained(layout: str, number: int) -> Rank:
    with as_rank(number):
        rank = Rank(layouts.build(layout.split("+"))[0])
        torch.manual_seed(number)
        rank.train(STEPS)
    return rank


def names(said: list[dict[str, Any]]) -> list[str]:
    return [one["what"].partition("|")[0] for one in said]


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["fsdp", "fsdp+tensor+recompute"])
def test_ranks_with_different_shards_compute_the_same_for_the_whole_model(layout: str) -> None:
    one, other = trained(layout, 0), trained(layout, 1)
    assert one.said == other.said and all(each["digest"] and each["is_generated"] for each in one.said)
    assert one.covered == [(MODULES, MODULES, "")]
    turn = one.said[: one.said[0]["parts"]]
    assert len(turn) < 10, "equal layers are computed once"
    assert sum(each["share"] for each in turn) == pytest.approx(1)
    assert all("bfloat16" in name for name in names(turn)[1:])


@pytest.mark.slow
def test_a_wrong_function_shows_in_the_block_that_calls_it(monkeypatch: pytest.MonkeyPatch) -> None:
    right, silu = trained("fsdp", 0), F.silu
    monkeypatch.setattr(F, "silu", lambda x: silu(x) * 1.01)
    assert differing(right.said, trained("fsdp", 1).said) == {"blocks.0"}


def test_a_replay_adds_no_collective() -> None:
    class Collectives(TorchDispatchMode):
        count = 0

        def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            self.count += "c10d" in func.namespace or bool(types)
            return func(*args, **(kwargs or {}))

    with as_rank(1):
        rank = Rank(layouts.build(["fsdp"])[0])
        rank.train(1)
        rank.player.stop_recording_inputs()
        with Collectives() as seen:
            for step in range(1, STEPS):
                rank.player.on_step_boundary(step, [rank.model], ((), {}))
        assert seen.count == 0 and all(each["digest"] for each in rank.said)
        split = DTensor.from_local(torch.ones(2), init_device_mesh("cpu", (4,)), [Shard(0)])
        with pytest.raises(RuntimeError, match="communicates"), ReplayGuard(nn.Identity()):
            split.softmax(0)


def sharded(*layers: nn.Module) -> Rank:
    model = nn.Sequential(nn.Embedding(11, 4), *layers, nn.Linear(4, 99))
    return Rank(fully_shard(model, mesh=init_device_mesh("cpu", (4,))))


class Scales(nn.Linear):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) * random.random()


@pytest.mark.parametrize(
    "make",
    [
        lambda: nn.Conv1d(5, 5, 3, padding=2, dilation=2, groups=5),
        lambda: nn.BatchNorm1d(5),
        lambda: nn.TransformerEncoderLayer(4, 2, 4),
        lambda: nn.utils.parametrizations.weight_norm(nn.Linear(4, 4)),
        lambda: Scales(4, 4),
    ],
)
def test_any_sharded_layer_is_computed(make: Callable[[], nn.Module]) -> None:
    said = []
    for number in (0, 1):
        with as_rank(number):
            rank = sharded(make())
            said.append(rank.train(5))
    assert said[0] == said[1] and any(name.startswith("1") for name in names(said[0])), rank.covered
    assert all(each["digest"] and each["steady"] for each in said[0]), rank.covered


def test_a_sharded_module_with_side_effects_is_not_called() -> None:
    with as_rank(0):
        problems = {part.name: part.skip_reason for part in ReplayCatalog.from_models([sharded(Traces()).model]).all}
    assert mentions(problems.pop("1"), "TRACE") and not any(problems.values())


def test_parameters_that_stay_gathered_are_covered() -> None:
    with as_rank(0):
        rank = sharded()
        rank.model.set_reshard_after_backward(False)  # type: ignore[operator]
        assert all(each["digest"] for each in rank.train(5)) and rank.covered == [(2, 2, "")]


def around(model: Any, backend: Any) -> Any:
    return torch.compile(model, backend=backend, fullgraph=True)


def blocks(model: Any, backend: Any) -> Any:
    for block in model.blocks:
        block.compile(backend=backend, fullgraph=True)
    return model


def forward(model: Any, backend: Any) -> Any:
    model.forward = torch.compile(model.forward, backend=backend, fullgraph=True)
    return model


@pytest.mark.slow
@pytest.mark.parametrize("compile_", [around, blocks, forward])
def test_compiled_modules_are_covered_and_compiled_once(compile_: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first boundary comes before the compilation, as after a restore."""
    torch.compiler.reset()
    counter = CompileCounter()
    rank = Rank(compile_(layouts.Model(), counter))
    right = [*rank.train(STEPS)]
    assert counter.frame_count == 1 and rank.covered == [(MODULES, MODULES, "")]
    silu = F.silu
    monkeypatch.setattr(F, "silu", lambda x: silu(x) * 1.01)
    rank.said.clear()
    rank.player.stop_recording_inputs()
    for step in range(1, STEPS):
        rank.player.on_step_boundary(step, [rank.model], ((), {}))
    assert "blocks.0" in differing(right, rank.said)


@pytest.mark.slow
def test_the_layers_of_a_compiled_model_are_covered_if_its_forward_must_not_be_called() -> None:
    model = nn.Sequential(nn.Embedding(11, 4), Traces(), nn.GELU(), nn.Linear(4, 4))
    rank = Rank(torch.compile(model, backend="eager"))
    assert {name.split()[0] for name in names(rank.train(4))} == {"0", "3"}
    ((count, of, why),) = rank.covered
    assert (count, of) == (2, 4) and mentions(why, "2: it is compiled", "TRACE")


def test_a_scripted_module_leaves_the_others_covered() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = nn.Sequential(nn.Embedding(11, 4), torch.jit.script(nn.Linear(4, 4)))
    rank = Rank(model)
    rank.train(3)
    assert rank.covered[0][:2] == (1, 2)
