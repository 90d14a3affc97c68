"""Each adapter meets a later version of its framework: with the same names, without one, and with other arguments."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from lmres.adapters.frameworks.builtin import FRAMEWORKS
from lmres.adapters.spi.compatibility import AdapterCompatibility, require_parameters
from lmres.adapters.spi.framework import Framework
from lmres.adapters.variables import views
from lmres.autoresume.program.engine import ProgramEngine
from tests.support.messages import mentions

# The methods that the adapters patch, by module and class. Each returns its arguments.
NAMES: dict[str, dict[str, list[str]]] = {
    "accelerate": {"accelerate": [], "accelerate.accelerator:Accelerator": ["save_state(output_dir=None"]},
    "deepspeed": {
        "deepspeed": [],
        "deepspeed.runtime.engine:DeepSpeedEngine": ["_configure_optimizer(optimizer", "step(lr_kwargs=None"],
        "deepspeed.runtime.base_optimizer:ZeROOptimizer": [],
    },
    "lightning": {
        "lightning": [],
        "lightning.pytorch.callbacks.model_checkpoint:ModelCheckpoint": ["file_exists(filepath, trainer"],
        "lightning.fabric.loggers.csv_logs:_ExperimentWriter": ["save(unused=None"],
    },
    "megatron": {
        "megatron.core": [],
        "megatron.core.tensor_parallel.random": ["initialize_rng_tracker(force"],
        "megatron.core.optimizer.optimizer:MixedPrecisionOptimizer": ["step(unused=None"],
        "megatron.core.optimizer.optimizer:ChainedOptimizer": ["step(unused=None"],
    },
    "torchtitan": {"torchtitan": [], "torchtitan.components.optim.optimizer": ["init_optim_state(optim"]},
    "transformers": {"transformers.trainer:Trainer": []},
}
PATCHED = [(name, place, each) for name in NAMES for place, methods in NAMES[name].items() for each in methods]
COSTS = {"csv_logs": "logs"}
Install = Callable[..., SimpleNamespace]


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch) -> Install:
    """Return a function that makes version 99 of a framework, and installs a new adapter for it."""
    monkeypatch.setattr(metadata, "version", lambda _: "99.0")
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(views, "SPECIAL", dict(views.SPECIAL))

    def made(name: str, change: Callable[[str, str], str] = lambda place, method: method) -> SimpleNamespace:
        modules: dict[str, ModuleType] = {}
        owners: dict[str, Any] = {}
        for place, methods in NAMES[name].items():
            path, _, kind = place.partition(":")
            module = owners[place] = modules.setdefault(path, ModuleType(path))
            module.__path__ = []
            monkeypatch.setitem(sys.modules, path, module)
            if kind:
                owners[place] = vars(module)[kind] = type(kind, (), {})
            for method in filter(None, (change(place, each) for each in methods)):
                defined: dict[str, Any] = {}
                exec(f"def {method.replace('(', '(self, ' if kind else '(')}, new=0): return new", {}, defined)
                setattr(owners[place], *defined.popitem())
        problems: list[str] = []
        engine = ProgramEngine(resume_step=0, on_step=lambda _: None, on_problem=problems.append)
        engine.phase = "live"
        adapter = type(next(each for each in FRAMEWORKS if each.name == name))()
        adapter.install(engine, SimpleNamespace(begin=lambda *_: None, end=lambda *_: None, within=None))
        return SimpleNamespace(adapter=adapter, problems=problems, owners=owners, engine=engine)

    return made


@pytest.mark.parametrize("name", NAMES)
def test_another_version_number_costs_nothing(install: Install, name: str) -> None:
    found = install(name)
    assert "99.0" in found.adapter.version_remark()
    assert (found.problems, found.adapter.misfits()) == ([], {})


@pytest.mark.parametrize(("name", "place", "method"), PATCHED)
def test_a_name_that_is_gone_costs_one_level_at_most(install: Install, name: str, place: str, method: str) -> None:
    found = install(name, lambda *each: "" if each == (place, method) else each[1])
    ((cost, sentence),) = found.adapter.misfits().items()
    assert cost == COSTS.get(place.partition(":")[0].rpartition(".")[2], "exactness")
    assert mentions(sentence, name, "is incompatible") and method.partition("(")[0] in sentence
    assert found.problems == []


@pytest.mark.parametrize(("name", "place", "method"), PATCHED)
@pytest.mark.parametrize("is_renamed", [False, True])
def test_every_call_gets_through(install: Install, name: str, place: str, method: str, is_renamed: bool) -> None:
    """The methods have a further argument, perhaps another first one, and the objects have none of their attributes."""
    found = install(name, lambda _, each: each.replace("(", "(other=None, *, ") if is_renamed else each)
    function, _, parameters = method.partition("(")
    owner = found.owners[place]
    call = getattr(owner() if isinstance(owner, type) else owner, function)
    names = [each.partition("=")[0] for each in parameters.split(", ")]
    result = call(*[None] * is_renamed, **dict.fromkeys(names, "text"), new=True)
    assert result is True
    assert found.problems == []


def test_a_module_that_is_gone_is_found_without_an_import(install: Install, tmp_path: Path) -> None:
    adapter = install("deepspeed").adapter
    sys.modules["deepspeed"].__path__ = [str(tmp_path)]
    (tmp_path / "ops" / "adam").mkdir(parents=True)
    (tmp_path / "ops" / "adam" / "cpu_adam.py").touch()
    for name in ("runtime/pipe/engine.py", "runtime/base_optimizer.py"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert adapter.misfits() == {}
    (tmp_path / "ops" / "adam" / "cpu_adam.py").unlink()
    assert "deepspeed.ops.adam.cpu_adam" in adapter.misfits()["exactness"]


def test_a_users_adapter_chooses_its_cost() -> None:
    problems: list[str] = []
    engine = ProgramEngine(resume_step=0, on_step=lambda _: None, on_problem=problems.append)
    engine.phase, adapter = "live", Framework()
    adapter.after_import(engine, "sys", lambda module: module.trainer, cost="exactness")
    assert (problems, list(adapter.misfits())) == ([], ["exactness"])
    adapter.after_import(engine, "sys", lambda module: module.trainer)
    assert len(problems) == 1


def test_other_errors_are_not_taken_for_a_misfit() -> None:
    fit = AdapterCompatibility()
    with pytest.raises(RuntimeError), fit.tried():
        raise RuntimeError("a peer has closed its connection")
    assert fit.problems == {}


def test_a_decorator_may_hide_the_parameters() -> None:
    assert require_parameters(lambda *args, **kwargs: None, "loss")
    with pytest.raises(TypeError, match="loss"):
        require_parameters(lambda self: None, "loss")
