"""Which exceptions are failures of lmres, and what is said of a name that torch lacks."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest
import torch

from lmres.errors import ConfigError, ExitCode, InternalError, ProgramError, StoreLost
from lmres.rendezvous.protocol.plan import Cause, ExceptionInfo
from lmres.rendezvous.protocol.planner.fallback import exit_code_for
from lmres.system.internal_errors import find_internal_error
from lmres.system.torch_support import MAX_TORCH_VERSION, MIN_TORCH_VERSION


def raised_in(module: str, line: str, **names: object) -> BaseException:
    with pytest.raises(Exception) as caught:
        exec(line, {"__name__": module, "torch": torch, "ProgramError": ProgramError, **names})
    return caught.value


def of_program() -> None:
    raise KeyError("label")


@pytest.mark.parametrize(
    "line",
    ["torch()", "{}[1]", "assert not torch", "raise RuntimeError('planted')", "torch.ones(1).nonsense", "a, = ()"],
)
def test_a_bug_is_ours_only_in_our_code(line: str) -> None:
    error = raised_in("lmres.planted", line)
    failure = find_internal_error(error)
    assert type(failure) is InternalError and failure.__cause__ is error
    assert find_internal_error(raised_in("__main__", line)) is None
    assert find_internal_error(raised_in("lmres_experiments", line)) is None


@pytest.mark.parametrize(
    "line",
    [
        "of_program()",
        "of_program(*[1], **{})",
        "torch.Tensor.item(*[None])",
        "torch.nn.Linear(1, 1)(None)",
        "torch.ones(2).view(3)",
        "open('/no/such/file')",
        "next(iter(()))",
        "raise MemoryError",
        "raise ValueError('sync_every must be at least 1')",
        "raise ProgramError('no such collective')",
        "raise torch.distributed.DistNetworkError('closed')",
    ],
)
def test_what_passes_through_our_code_is_not_ours(line: str) -> None:
    assert find_internal_error(raised_in("lmres.planted", line, of_program=of_program)) is None


def test_a_framework_may_wrap_our_failure() -> None:
    line, lost = "raise RuntimeError('the trainer has failed') from cause", StoreLost("away")
    assert (
        type(find_internal_error(raised_in("trainer", line, cause=raised_in("lmres.planted", "{}[1]"))))
        is InternalError
    )
    assert find_internal_error(raised_in("trainer", line, cause=lost)) is lost


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ("torch._gone", "torch._gone"),
        ("torch._C._gone()", "torch._C._gone"),
        ("torch.nn.Linear(1, 1)._gone", "Linear._gone"),
        ("torch.optim.Optimizer._gone", "Optimizer._gone"),
        ("from torch.utils import _gone", "torch.utils._gone"),
        ("import torch._gone", "torch._gone"),
    ],
)
def test_a_name_that_torch_lacks_is_named(line: str, name: str) -> None:
    failure = find_internal_error(raised_in("lmres.planted", line))
    assert type(failure) is ConfigError
    assert all(fact in str(failure) for fact in (name, torch.__version__, MIN_TORCH_VERSION, MAX_TORCH_VERSION))
    assert find_internal_error(raised_in("__main__", line)) is None


def test_torch_calls_our_class_with_a_new_argument(monkeypatch: pytest.MonkeyPatch) -> None:
    module = ModuleType("lmres.planted")
    exec("import torch\nclass Planted(torch.nn.Module):\n def __init__(self): ...", vars(module))
    monkeypatch.setitem(sys.modules, module.__name__, module)
    our_namesake = {"__name__": "lmres.other"}
    exec("class Planted:\n def __init__(self): ...", our_namesake)
    failure = find_internal_error(raised_in("torch.distributed", "kind(new=1)", kind=module.Planted))
    assert type(failure) is ConfigError and "'new'" in str(failure)
    assert find_internal_error(raised_in("__main__", "kind(new=1)", kind=module.Planted)) is None
    assert type(failure.__cause__) is TypeError
    namesake = {"__name__": "__main__"}
    exec("class Planted:\n def __init__(self): ...", namesake)
    assert find_internal_error(raised_in("torch.nn", "kind(new=1)", kind=namesake["Planted"])) is None


@pytest.mark.parametrize(
    ("name", "code"),
    [
        ("ValueError", 76),
        ("lmres.errors.ProgramError", 76),
        ("lmres.errors.InternalError", 75),
        ("lmres.errors.ResumeError", 75),
        ("lmres.errors.ConfigError", 64),
    ],
)
def test_the_exit_code_says_whose_failure_it_is(name: str, code: int) -> None:
    exception = ExceptionInfo(type_name=name, message="")
    cause = Cause(failure_class="unknown", node_id="a", incarnation="", host="", detail="", exception=exception)
    assert exit_code_for(cause, ExitCode.NO_PROGRESS) == code
