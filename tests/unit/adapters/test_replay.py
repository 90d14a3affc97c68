"""Replaying parts of a model: replicas get equal results, and nothing is left behind."""

import collections
import copy
import functools
import io
import logging
import math
import pickle
import time
import types
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel

from lmres.adapters.detectors.replay.parts import MAX_SEPARATE_PARTS, ReplayCatalog
from lmres.adapters.spi import replay_copy, side_effects
from tests.unit.adapters.replay_kit import TRACE, Rank, Traces, differing


class Block(nn.Module):
    """A block that also computes with functions. It is small enough to be a part as a whole."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.scale = nn.Parameter(torch.ones(width))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y = self.norm(x)
        return x + F.gelu(y) * self.scale


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(11, 8)
        self.block = Block(8)
        self.first = nn.Linear(8, 32)
        self.norm = nn.BatchNorm1d(32)
        self.drop = nn.Dropout(0.5)
        self.last = nn.Linear(32, 3)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        x = self.block(self.words(words).mean(1))
        return self.last(self.drop(F.relu(self.norm(self.first(x)))))


def seeded() -> Net:
    torch.manual_seed(3)
    return Net()


def test_replicas_compute_the_same_with_different_data_and_generators() -> None:
    torch.manual_seed(1)
    one = Rank(seeded()).train(9)
    torch.manual_seed(2)
    other = Rank(seeded()).train(9)
    assert one == other and len(one) == 8
    assert len({said["what"] for said in one}) == one[0]["parts"]
    assert all(said["steady"] for said in one)


def test_different_batch_sizes_give_equal_inputs() -> None:
    assert Rank(seeded(), batch=4).train(9) == Rank(seeded(), batch=7).train(9)


def test_every_module_has_its_turn_and_a_small_parent_too() -> None:
    rank = Rank(seeded())
    rank.train(9)
    (told,) = rank.covered
    assert told[:2] == (7, 7)
    assert {said["what"].split(" ")[0] for said in rank.said} == {
        "words",
        "block",
        "block.norm",
        "first",
        "norm",
        "drop",
        "last",
    }


@pytest.mark.parametrize("where", ["first", "norm", "block", "words"])
def test_a_wrong_layer_shows_only_in_its_own_turn(where: str) -> None:
    right = Rank(seeded()).train(9)
    model = seeded()
    getattr(model, where).register_forward_hook(lambda module, args, output: output * (1 + 2**-10))
    wrong = Rank(model).train(9)
    assert differing(right, wrong) == {where}
    assert [a["what"] for a in right] == [b["what"] for b in wrong]


def test_a_wrong_gradient_is_found() -> None:
    right, model = Rank(seeded()).train(9), seeded()
    model.last.register_full_backward_hook(lambda module, given, got: (given[0] * 1.01,))
    wrong = Rank(model).train(9)
    assert differing(right, wrong) == {"last"}


def test_ranks_whose_parameters_differ_between_two_snapshots_are_not_compared_in_them() -> None:
    model = seeded()
    model.first.weight.data[0, 0] += 1
    pairs = zip(Rank(seeded()).train(9), Rank(model).train(9), strict=True)
    changed = [(one, other) for one, other in pairs if one != other]
    assert changed and all(one["what"] != other["what"] for one, other in changed)


def deep(layers: int) -> nn.Sequential:
    return nn.Sequential(nn.Embedding(11, 4), *(nn.Linear(4, 4) for _ in range(layers)))


def test_identical_modules_share_a_replay_only_in_a_large_model() -> None:
    assert Rank(deep(MAX_SEPARATE_PARTS - 1)).train(2)[0]["parts"] == MAX_SEPARATE_PARTS
    rank = Rank(deep(MAX_SEPARATE_PARTS))
    results = rank.train(3)
    assert results[0]["parts"] == 2 and sum(result["share"] for result in results) == pytest.approx(1)
    assert rank.covered == [(MAX_SEPARATE_PARTS + 1, MAX_SEPARATE_PARTS + 1, "")]


def test_a_module_with_another_hook_setting_or_size_keeps_its_own_replay() -> None:
    model = deep(100).extend([nn.ELU(1.0), nn.ELU(1.0), nn.ELU(2.0), nn.Linear(4, 6), nn.ELU(1.0)])
    model[50].register_forward_hook(lambda module, args, output: output * 2)
    names = {int(result["what"].split()[0]) for result in Rank(model).train(9)}
    assert names == {0, 1, 50, 101, 103, 104}


class Padded(nn.Module):
    """Runs identical layers on a source and a target, whose lengths depend on the rank's batch."""

    def __init__(self, target_length: int) -> None:
        super().__init__()
        self.target_length = target_length
        self.encoder = deep(50)
        self.decoder = deep(50)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        return self.encoder(words).sum() + self.decoder(words[:, : self.target_length]).sum()


def test_ranks_with_different_padding_have_the_same_rotation() -> None:
    one, other = ([result["what"].split()[0] for result in Rank(Padded(length)).train(6)] for length in (5, 3))
    assert one and one == other


def test_nothing_is_left_behind() -> None:
    def end(replayed: bool) -> Any:
        model = seeded()
        rank = Rank(model)
        if not replayed:
            rank.player.on_step_boundary = lambda *_: None  # type: ignore[method-assign]
        torch.manual_seed(5)
        rank.train(12)
        grads = [p.grad for p in model.parameters()]
        hooks = [len(m._forward_pre_hooks) + len(m._forward_hooks) for m in model.modules()]
        return list(model.state_dict().values()), grads, torch.get_rng_state(), hooks

    def same(one: Any, other: Any) -> bool:
        return all(torch.equal(a, b) for a, b in zip(one, other, strict=True))

    with_replay, without = end(True), end(False)
    assert same(with_replay[0], without[0]) and same(with_replay[1], without[1])
    assert torch.equal(with_replay[2], without[2]) and with_replay[3] == without[3]


def test_buffers_are_the_same_objects_afterwards() -> None:
    model = seeded()
    before = {name: (id(b), b._version) for name, b in model.named_buffers()}
    rank = Rank(model)
    rank.train(1)
    grown = {name: b._version for name, b in model.named_buffers()}
    rank.player.stop_recording_inputs()
    rank.player.on_step_boundary(4, [model], ((torch.randint(11, (4, 5)),), {}))
    after = {name: (id(b), b._version) for name, b in model.named_buffers()}
    assert {n: i for n, (i, _) in after.items()} == {n: i for n, (i, _) in before.items()}
    assert {n: v for n, (_, v) in after.items()} == grown


class Holding(nn.Module):
    """A module with these attributes. Each subclass uses them in another way."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__()
        for name, value in attributes.items():
            setattr(self, name, value)


class Counts(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        return x


class Keeps(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.last = x.detach()
        return x


class Deep(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self._note(x)

    def _note(self, x: torch.Tensor) -> torch.Tensor:
        noted(x)
        return x


class Fails(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if x.shape[0] and not x.requires_grad:
            return x
        raise RuntimeError("not with made-up inputs")


class Draws(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + torch.randn(x.shape, generator=self.g)


class Takes(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + next(self.it)


class Loops(Takes):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for number in self.it:
            return x + number
        return x


class Inherits(Draws):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x)


class Aliases(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        d = self.stats
        d[0] = x.detach().sum()
        return x


class Meter:
    def __init__(self) -> None:
        self.count = 0

    def record(self) -> None:
        self.count += 1


class Records(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.meter.record()
        return x


class Property(Draws):
    @property
    def noise(self) -> torch.Tensor:
        return torch.randn(1, generator=self.g)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.noise


class ElementOf(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for i, block in enumerate(self.blocks):
            block.calls = i
        return x


class HandsOver(Draws):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + drawn(self)


def drawn(module: Any) -> Any:
    return torch.randn(1, generator=module.g)


class Writes(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.add(x, 1, out=self.kept)


class Sums(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        torch.distributed.all_reduce(x)
        return x

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> torch.Tensor:
        return grad


class Reduces(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return Sums.apply(x)


class Elsewhere(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.others[0](x)


class Without(Draws):
    @torch.no_grad()
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + torch.randn(1, generator=self.g)


STATEFUL = [
    Counts(calls=0),
    Keeps(),
    *(kind(g=torch.Generator()) for kind in (Draws, Inherits, Property, HandsOver, Without)),
    *(kind(it=iter(range(1_000_000))) for kind in (Takes, Loops)),
    *(Aliases(stats=stats) for stats in ({}, [0], collections.deque([0]), np.zeros(1), torch.zeros(1))),
    Records(meter=Meter()),
    ElementOf(blocks=nn.ModuleList([nn.Linear(4, 4)])),
    Writes(kept=torch.zeros(4)),
]


def contents(module: nn.Module) -> bytes:
    """Return everything that the module holds as bytes."""
    written = io.BytesIO()
    pickler = pickle.Pickler(written)
    pickler.persistent_id = lambda value: value.tolist() if torch.is_tensor(value) else None  # type: ignore[method-assign]
    pickler.dump(module)
    return written.getvalue()


class Clamps(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.scale.data.clamp_(max=0.5)
        return x * self.scale


class Prints(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        print(x.shape)
        return x


class Closes(nn.Module):
    """Keeps a count in a variable of the function that has made its forward."""

    def __init__(self) -> None:
        super().__init__()
        calls = 0

        def count(x: torch.Tensor) -> torch.Tensor:
            nonlocal calls
            calls += 1
            return x

        self.count = count

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.count(x)


class Logs(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        logging.info("called")
        return x


OUTWARD = [Traces(), Deep(), Elsewhere(others=(nn.BatchNorm1d(4),)), Prints(), Closes(), Logs()]
CHANGING = [nn.Embedding(4, 4, max_norm=0.1), Clamps(scale=nn.Parameter(torch.ones(2)))]


@dataclass
class Config:
    width: int = 4
    drop: float = 0.1


class Double(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, factor: float) -> torch.Tensor:
        ctx.factor = factor
        ctx.save_for_backward(x)
        return x * factor

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> Any:
        (x,) = ctx.saved_tensors
        return grad * ctx.factor + 0 * x, None


class Plain(nn.Module):
    """Does many things that models do, but changes nothing that outlives the call."""

    def __init__(self) -> None:
        super().__init__()
        self.config = Config()
        self.shape = (2, 2)
        self.factor = 0.5
        self.act = F.gelu
        self.blocks = nn.ModuleList([nn.Linear(4, 4), Block(4)])
        self.named = nn.ModuleDict({"a": nn.Linear(4, 4), "b": nn.ReLU(inplace=True)})
        self.weights = nn.ParameterList([nn.Parameter(torch.ones(4))])
        self.scale = nn.Parameter(torch.ones(4))
        self.register_buffer("mask", torch.tril(torch.ones(4, 4)))
        self.head: nn.Module | None = None

    @property
    def half(self) -> float:
        return self.factor / 2

    def _split(self, x: torch.Tensor) -> torch.Tensor:
        y: torch.Tensor = x.view(-1, *self.shape).transpose(1, 2)
        return y.reshape(x.shape)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.training and self.config.drop > 0:
            x = F.dropout(x, p=self.config.drop, training=self.training)
        factor = self.factor
        factor *= 2
        outs = []
        for i, block in enumerate(self.blocks):
            x = block(x) * (i + 1) + self.half
            outs.append(x)
        for one, other in zip(self.blocks, self.named.values(), strict=True):
            x = x + other(one(x))
        weight = self.scale
        y = F.linear(x, self.mask[: weight.shape[0]] * weight, None)
        y += self.weights[0]
        y.mul_(factor)
        scores = [self.act(out) for out in outs]
        scores[0] = scores[0] + math.sqrt(self.config.width)
        x, y = y, self._split(x)
        if self.head is not None:
            x = self.head(x)
        x = x.masked_fill(self.mask.sum() == 0, float("-inf"))
        return Double.apply(torch.stack([*scores, x, y]).sum(0), 2.0) + np.pi


def noted(x: torch.Tensor) -> None:
    global TRACE
    TRACE = [x]


def fine(x: torch.Tensor) -> torch.Tensor:
    out = []
    for part in x.split(2):
        out.append(part.relu_())
    table = {}
    table["sum"] = torch.stack(out).sum()
    y = torch.cat(out)
    y += 1
    return y * table["sum"]


@pytest.mark.parametrize("module", STATEFUL, ids=lambda m: type(m).__name__)
def test_what_a_forward_changes_in_its_module_is_changed_in_a_copy(module: nn.Module) -> None:
    assert replay_copy.find_replay_problem(module) == ""
    before = contents(module)
    copied = replay_copy.copy_for_replay(module)
    with replay_copy.ReplayGuard(copied):
        copied(torch.ones(3, 4))
    assert contents(module) == before != contents(copied)


@pytest.mark.parametrize("layer", CHANGING, ids=lambda m: type(m).__name__)
def test_a_forward_that_changes_parameters_is_stopped_before_it_does(layer: nn.Module) -> None:
    before = copy.deepcopy(layer.state_dict())
    copied = replay_copy.copy_for_replay(layer)
    with pytest.raises(RuntimeError, match="changes a parameter"), replay_copy.ReplayGuard(copied):
        copied(torch.tensor([1, 2]))
    assert all(torch.equal(a, b) for a, b in zip(before.values(), layer.state_dict().values(), strict=True))


@pytest.mark.usefixtures("alone")
def test_a_forward_with_a_collective_is_stopped_before_it_begins() -> None:
    with pytest.raises(RuntimeError, match="communicates"), replay_copy.ReplayGuard(Reduces()):
        Reduces()(torch.ones(4))


@pytest.mark.parametrize("module", OUTWARD, ids=lambda m: type(m).__name__)
def test_a_module_with_side_effects_outside_is_not_called(module: nn.Module) -> None:
    assert replay_copy.find_replay_problem(module)
    parts = ReplayCatalog.from_models([nn.Sequential(nn.Linear(4, 64), module)])
    problems = {part.name: part.skip_reason for part in parts.all}
    assert problems.pop("0") == "" and problems["1"]


@pytest.mark.parametrize(
    ("hook", "is_covered"),
    [
        (lambda module, args, output: output + torch.randn(1, generator=module.g), True),
        (functools.partial(lambda g, module, args, output: output, torch.Generator()), True),
        (lambda module, args, output, calls=TRACE: calls.append(1), False),
    ],
)
def test_hooks_are_checked_too(hook: Any, is_covered: bool) -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[1].g = torch.Generator()
    model[1].register_forward_hook(hook)
    assert [not part.skip_reason for part in ReplayCatalog.from_models([model]).all] == [True, is_covered]


def test_modules_that_read_only_plain_values_and_modules_are_covered() -> None:
    assert replay_copy.find_replay_problem(Plain()) == ""
    big = nn.Sequential(Plain(), nn.Linear(64, 64))
    assert {part.name: part.skip_reason for part in ReplayCatalog.from_models([big]).all}["0"] == ""
    assert torch.isfinite(big[0](torch.randn(3, 4))).all()


LAYERS = [
    nn.Linear(4, 4),
    nn.Conv2d(1, 1, 1),
    nn.BatchNorm1d(4),
    nn.LayerNorm(4),
    nn.GroupNorm(2, 4),
    nn.RMSNorm(4),
    nn.MultiheadAttention(4, 2),
    nn.Transformer(4, 2, 1, 1, 8),
    nn.LSTM(4, 4),
    nn.GRUCell(4, 4),
    nn.Embedding(4, 4),
    nn.Bilinear(2, 2, 2),
    nn.PReLU(),
    nn.Softmax(-1),
    nn.MaxPool2d(2),
    nn.AdaptiveAvgPool2d(1),
    nn.Upsample(scale_factor=2),
    nn.utils.parametrizations.weight_norm(nn.Linear(4, 4)),
]


@pytest.mark.parametrize("layer", LAYERS, ids=lambda m: type(m).__name__)
def test_torchs_own_modules_are_covered(layer: nn.Module) -> None:
    assert [
        part.skip_reason
        for part in ReplayCatalog.from_models([nn.Sequential(layer, nn.Linear(99, 99))]).all
        if part.skip_reason
    ] == []


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[None]:
    store = torch.distributed.FileStore(str(tmp_path / "store"), 1)
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


@pytest.mark.slow
@pytest.mark.usefixtures("alone")
@pytest.mark.parametrize("original", [False, True])
@pytest.mark.parametrize("where", ["root", "below", "inside", "each"])
def test_parameters_flattened_by_fsdp_are_not_computed(where: str, original: bool) -> None:
    fsdp = functools.partial(FullyShardedDataParallel, device_id=torch.device("cpu"), use_orig_params=original)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        inner = nn.Sequential(nn.Linear(4, 4), nn.ReLU(), fsdp(nn.Linear(4, 4)) if where == "each" else nn.Dropout(0.5))
        model: nn.Module = fsdp(inner)
    roots = {"below": nn.Sequential(nn.Linear(8, 4), model), "inside": inner}
    parts = ReplayCatalog.from_models([roots.get(where, model)]).all
    problems = {part.name: part.skip_reason for part in parts if part.skip_reason or list(part.module.parameters())}
    assert (problems.pop("0") == "") if where == "below" else True
    assert problems and set(problems.values()) == {"it is sharded"}


@pytest.mark.usefixtures("alone")
def test_only_the_root_may_be_wrapped_and_only_by_torchs_ddp() -> None:
    def problems(root: nn.Module) -> set[bool]:
        return {bool(part.skip_reason) for part in ReplayCatalog.from_models([root]).all}

    ddp = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4)))
    assert problems(ddp) == {False}
    assert problems(nn.Sequential(ddp)) == {True}
    assert problems(nn.DataParallel(nn.Linear(4, 4))) == {True}
    other = type("FullyShardedDataParallel", (nn.Sequential,), {})
    assert problems(type("Mine", (other,), {})(nn.Linear(4, 4))) == {True}
    assert problems(type("DistributedDataParallel", (nn.Sequential,), {})(nn.Linear(4, 4))) == {True}
    holding = nn.Sequential(nn.Linear(4, 4))
    holding.group = torch.distributed.group.WORLD
    assert problems(holding) == {True}


def test_functions_may_change_objects_that_they_created() -> None:
    assert side_effects.find_side_effect([fine], []) == ""


def test_a_function_may_name_any_builtin_type() -> None:
    """Some have descriptors under the names that functions use, such as ``FunctionType.__globals__``."""
    for cls in (each for each in vars(types).values() if isinstance(each, type) and each.__module__ == "builtins"):
        namespace = {"__name__": "program", "Kind": cls}
        exec("def check(value): return isinstance(value, Kind)", namespace)
        assert side_effects.find_side_effect([namespace["check"]], []) == "", cls


class Words(nn.Module):
    def __init__(self, part: nn.Module) -> None:
        super().__init__()
        self.turn = nn.Linear(5, 4)
        self.part = part

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        return self.turn(self.part(words.float()))


def test_a_part_that_fails_is_skipped_and_the_others_continue() -> None:
    rank = Rank(Words(Fails()))
    said = rank.train(9)
    assert rank.covered[0][:2] == (2, 2) and rank.covered[1][:2] == (1, 2) and "made-up" in rank.covered[1][2]
    assert {s["what"].split(" ")[0] for s in said} == {"turn", ""}


def test_a_model_may_set_autocast_inside_its_forward() -> None:
    model = seeded()
    model.forward = torch.autocast("cpu", torch.bfloat16)(model.forward)
    rank = Rank(model)
    rank.train(9)
    assert [told[:2] for told in rank.covered] == [(7, 7)]


class Noisy(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x + time.perf_counter_ns() % 1_000_003


def test_a_part_with_changing_results_is_not_covered() -> None:
    rank = Rank(Words(Noisy()))
    rank.train(5)
    assert "give different results" in rank.covered[1][2]


def test_a_single_wrong_result_is_reported_as_not_steady(monkeypatch: pytest.MonkeyPatch) -> None:
    rank = Rank(seeded())
    rank.train(2)
    true, calls = rank.player._run_on_cpu, []

    def once(*args: Any) -> str:
        calls.append(args)
        return "0" * 32 if len(calls) == 2 else true(*args)

    monkeypatch.setattr(rank.player, "_run_on_cpu", once)
    said = rank.train(1)[-1]
    assert not said["steady"] and said["digest"] != "0" * 32 and len(calls) == 4


def test_a_module_that_is_shared_is_deep_copied_with_its_hooks() -> None:
    model = seeded()
    model.last.register_forward_hook(lambda module, args, output: output * 1.01)
    assert Rank(copy.deepcopy(model)).train(5) == Rank(model).train(5)


class Masks(nn.Linear):
    cache: ClassVar[dict[int, torch.Tensor]] = {}

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x * self.cache.setdefault(len(x), torch.ones_like(x))


class Losses:
    found: ClassVar[list[torch.Tensor]] = []
    calls = 0

    @classmethod
    def add(cls, loss: torch.Tensor) -> None:
        cls.found.append(loss)


def tallied() -> None:
    tallied.calls += 1


tallied.calls = 0


def counts_in_its_class(module: nn.Module, _: Any) -> None:
    type(module).calls += 1


def counts_in_a_class(module: nn.Module, _: Any) -> None:
    Losses.calls += 1


@pytest.mark.parametrize(
    "hook",
    [
        lambda _, args: Losses.found.append(args[0]),
        lambda _, args: Losses.add(args[0]),
        lambda *_: tallied(),
        counts_in_its_class,
        counts_in_a_class,
        functools.partial(lambda other, *_: None, nn.Linear(2, 2)),
    ],
)
def test_a_module_that_reaches_outside_through_a_class_or_a_function_is_not_called(hook: Any) -> None:
    module = nn.Linear(2, 2)
    assert replay_copy.find_replay_problem(module) == ""
    module.register_forward_pre_hook(hook)
    assert replay_copy.find_replay_problem(module)


def test_a_module_with_a_cache_in_its_class_is_not_called() -> None:
    assert "Masks.cache (dict)" in replay_copy.find_replay_problem(Masks(2, 2))


class Scaled(Holding):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x / self._tokens


def test_ranks_are_not_compared_once_an_integer_has_changed_on_one() -> None:
    ranks = [Rank(nn.Sequential(seeded(), Scaled(rank=number, _tokens=1))) for number in range(2)]
    first, second = ([said["what"] for said in rank.train(12)] for rank in ranks)
    assert first == second
    ranks[1].model[1]._tokens = 7
    pairs = [(a, b) for a, b in zip(*(rank.train(12) for rank in ranks), strict=True) if a["digest"] != b["digest"]]
    pairs = [(a, b) for a, b in pairs if "Scaled" in a["what"]]
    assert pairs and all(a["what"] != b["what"] for a, b in pairs)
