"""The versions of training frameworks that the adapters were written for, and the checkpoints of frameworks."""

import contextlib
import re
import sys
from importlib import metadata
from types import ModuleType, SimpleNamespace

import pytest
from torch import nn

from lmres.adapters.frameworks.builtin import FRAMEWORKS
from lmres.adapters.frameworks.deepspeed import DeepSpeed, _unsupported_reason
from lmres.adapters.frameworks.fsdp2 import Fsdp2
from lmres.adapters.frameworks.lightning import Lightning
from lmres.adapters.frameworks.transformers import Transformers
from lmres.adapters.runtime.call_stack import is_user_file
from lmres.adapters.spi import registry
from lmres.adapters.spi.framework import Framework, release
from lmres.adapters.spi.lookups import cached_lookups
from lmres.adapters.spi.registry import compatibility_warnings, used_frameworks
from lmres.autoresume.program.engine import ProgramEngine
from tests.support.messages import mentions
from tests.support.repository import ROOT


@pytest.mark.parametrize(
    ("version", "is_known"),
    [("0.18.0", True), ("0.20.9+cpu", True), ("0.9.4", False), ("0.21.0rc1", False), ("1.0", False)],
)
def test_a_remark_about_another_version(monkeypatch: pytest.MonkeyPatch, version: str, is_known: bool) -> None:
    monkeypatch.setattr(metadata, "version", {"deepspeed": version, "torch": "2.13.0"}.__getitem__)
    assert compatibility_warnings([]) == "", "the program has not imported it"
    monkeypatch.setitem(sys.modules, "deepspeed", ModuleType("deepspeed"))
    monkeypatch.setattr(DeepSpeed, "versions", ("0.18", "0.20"))
    remark = compatibility_warnings([])
    assert remark == "" if is_known else mentions(remark, "deepspeed", "0.18", "0.20", version)


@pytest.mark.parametrize("framework", [each for each in FRAMEWORKS if each.packages], ids=lambda each: each.name)
def test_the_tested_version_is_the_newest_of_the_range(framework: Framework) -> None:
    pins = "".join(
        path.read_text() for path in [*ROOT.glob("tests/requirements/frameworks*.txt"), ROOT / "constraints.txt"]
    )
    package = next(iter(framework.packages.values()))
    pinned = re.findall(rf"^{package}==(\d+\.\d+)", pins, re.MULTILINE)
    assert max(map(release, pinned)) == release(framework.versions[1])


def test_a_clone_of_lightning_is_not_the_program(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else the clocks of its progress bar would be variables that differ after a restart."""
    module = ModuleType("lightning.pytorch")
    module.__path__ = ["/home/me/lightning/pytorch"]
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    Lightning().install(engine_at(0), None)  # type: ignore[arg-type]
    assert not is_user_file("/home/me/lightning/pytorch/trainer/call.py")


def test_only_a_framework_that_runs_the_forward_is_in_use(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("deepspeed", "accelerate", "transformers.trainer"):
        monkeypatch.setitem(sys.modules, name, ModuleType(name))

    def used_in(module: str) -> list[type]:
        return list(map(type, eval("used([])", {"__name__": module, "used": used_frameworks})))

    assert used_in("transformers.models") == used_in("torch.nn") == []
    assert used_in("transformers.trainer") == [Transformers]


@pytest.mark.parametrize(
    ("optimizer", "zero", "setting"),
    [
        ({"swap_optimizer": True}, {}, "offload_optimizer"),
        ({"params_in_nvme_and_cpu": True}, {}, "offload_param"),
        ({}, {"zenflow": object()}, "zero_optimization.zenflow"),
        ({}, {"reflow": object()}, "zero_optimization.reflow"),
        ({}, {"offload_optimizer": SimpleNamespace(super_offload=True)}, "offload_optimizer.super_offload"),
    ],
)
def test_deepspeed_is_refused_with_the_setting_to_change(
    optimizer: dict[str, bool], zero: dict[str, object], setting: str
) -> None:
    config = SimpleNamespace(zero_config=SimpleNamespace(**zero))
    assert setting in _unsupported_reason(SimpleNamespace(optimizer=SimpleNamespace(**optimizer), _config=config))


def engine_at(step: int) -> ProgramEngine:
    return ProgramEngine(resume_step=step, on_step=lambda _: None, on_problem=lambda _: None)


class Marks(Framework):
    """Manages the modules that have a mark, and records the modules that it is asked about."""

    def __init__(self) -> None:
        self.asked: list[nn.Module] = []

    def manages(self, module: nn.Module) -> bool:
        self.asked.append(module)
        return getattr(module, "is_marked", False)


def test_a_capture_asks_about_each_module_once_and_the_next_one_asks_again(monkeypatch: pytest.MonkeyPatch) -> None:
    adapter, model = Marks(), nn.Sequential(nn.ReLU(), nn.ReLU())
    monkeypatch.setattr(registry, "_frameworks", [adapter])
    with cached_lookups(), registry.exposed_state([model]):
        assert not registry.managed_modules(model)
        assert registry.framework_of(model[0]) is registry.PLAIN_PYTORCH
    assert adapter.asked == list(model.modules())

    model[0].is_marked = True
    assert registry.framework_of(model[0]) is adapter
    with cached_lookups():
        assert registry.managed_modules(model) == [(adapter, model[0])]


def test_modules_are_looked_up_again_after_an_adapter_has_exposed_its_state(monkeypatch: pytest.MonkeyPatch) -> None:
    class Unmarks(Marks):
        def shown(self, module: nn.Module) -> contextlib.AbstractContextManager[None]:
            module.is_marked = False
            return contextlib.nullcontext()

    model = nn.ReLU()
    model.is_marked = True
    monkeypatch.setattr(registry, "_frameworks", [Unmarks()])
    with cached_lookups(), registry.exposed_state([model]):
        assert not registry.managed_modules(model)


def test_fsdp2_is_recognized_through_a_wrapper_that_forwards_attributes() -> None:
    class Sharded(nn.Module):
        def _get_fsdp_state(self) -> None: ...

    class Wrapper(nn.Module):
        def __init__(self, wrapped: nn.Module) -> None:
            super().__init__()
            self._modules["wrapped"] = wrapped

        def __getattr__(self, name: str) -> object:
            return getattr(self._modules["wrapped"], name)

    modules = [Sharded(), Wrapper(Sharded()), Wrapper(nn.ReLU()), nn.Sequential(Sharded())]
    assert list(map(Fsdp2().manages, modules)) == [True, True, False, False]
