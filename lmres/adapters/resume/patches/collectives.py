"""Send nothing while steps are skipped.

Every collective of torch ends in an operator of the ``c10d`` library, also those of DDP, FSDP and distributed tensors.
While steps are skipped, and only then, these operators are replaced in torch's dispatcher. A process group that is
written in Python does not reach them, so its methods are replaced. The results are not needed: scalars come from the
log, and tensors are restored at the end. Output buffers get what they would if all ranks had this one's values.

Code whose reads are not logged needs the real results, so it communicates: other threads, and ``engine.ours``.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

import torch
import torch.distributed as dist

from lmres.adapters.resume.interfaces import LogEngine
from lmres.adapters.resume.patches import objects
from lmres.adapters.spi.copies import storage_address

_KEY = "BackendSelect"
"""All operators pass this dispatch key. ``adapters/watch`` records them there, so it counts no suppressed ones."""
_alone = ContextVar("alone", default=False)


def install(engine: LogEngine) -> None:
    if dist.is_available():
        objects.install(engine, Silence(engine).covers)


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """Suppress the collectives of ``engine.ours`` too, because the other ranks do not run this code."""
    token = _alone.set(True)
    try:
        yield
    finally:
        _alone.reset(token)


def fill(target: Any, source: Any) -> None:
    """Fill a tensor with the elements of another one, repeated as needed, or with zeros if there are none."""
    size = target.numel()
    if source is None or not source.numel() or not size:
        target.zero_()
        return
    values = source.reshape(-1)[:size]
    if target.is_cpu or not target.is_contiguous():
        target.copy_(values.repeat(-(-size // len(values)))[:size].view(target.shape))
        return
    # A device has no room for a second gathered layer. The source may be a part of the target.
    if values.device != target.device or storage_address(values) == storage_address(target):
        values = values.cpu()
    flat, count = target.view(-1), len(values)
    first, whole = flat[:count].copy_(values), size - size % count
    flat[count:whole].view(-1, count).copy_(first)
    flat[whole:].copy_(first[: size - whole])


class Silence:
    """Replaces the collectives while steps are skipped."""

    def __init__(self, engine: LogEngine) -> None:
        self._engine = engine
        self._undo = contextlib.ExitStack()
        self._since = 0
        self._work: Any = None
        """The newest work, until it is used. C++ does not keep its Python object alive until the caller has it."""
        engine.hooks.skipping.append(self._switch)

    def covers(self, name: str) -> bool:
        """Return whether the program's call of this name is suppressed now.

        A stage of a pipeline receives before its forward what another one sends after its own. So sends and receives
        are suppressed from one optimizer step to another, where no message is under way. A replica that joins others
        does not know its last skipped step in advance; its ranks always exchange their messages.
        """
        engine = self._engine
        if name.startswith(("send", "recv")):
            return engine.skipping and not engine.is_followed and self._since < engine.steps < engine.resume_step
        return engine.skipping

    def _is_suppressed(self, name: str) -> bool:
        return _alone.get() or (self._engine.outside() and self.covers(name))

    def _switch(self, skipping: bool) -> None:
        self._undo.close()
        self._since, self._work = self._engine.steps, None
        if not skipping:
            return
        library = torch.library.Library("c10d", "IMPL")
        self._undo.callback(library._destroy)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # torch warns that a kernel is overridden
            for name in torch._C._dispatch_get_all_op_names():
                if name.startswith("c10d::") and "." not in name:
                    self._replace_operator(library, name.removeprefix("c10d::"))
        kinds = dist.ProcessGroup.__subclasses__()
        for kind in kinds:
            kinds += kind.__subclasses__()
            for name, method in list(vars(kind).items()):
                if is_collective(name):
                    self._undo.callback(setattr, kind, name, method)
                    setattr(kind, name, self._method(name, method))

    def _replace_operator(self, library: Any, name: str) -> None:
        operator, key = getattr(torch.ops.c10d, name).default, getattr(torch._C.DispatchKey, _KEY)
        results = len(operator._schema.returns)

        def kernel(keys: Any, *args: Any, **kwargs: Any) -> Any:
            if not self._is_suppressed(name):
                return operator.redispatch(keys.remove(key), *args, **kwargs)
            receives = name == "broadcast_" and dist.ProcessGroup.unbox(args[1]).rank() != args[2]
            work = self._answer(name, args, receives=receives).boxed()
            return (None, work, (args[0], work))[results]

        if any("ProcessGroup" in str(argument.type) for argument in operator._schema.arguments):
            library.impl(name, kernel, _KEY, with_keyset=True, allow_override=True)

    def _method(self, name: str, original: Any) -> Any:
        def method(group: Any, *args: Any, **kwargs: Any) -> Any:
            if not self._is_suppressed(name):
                return original(group, *args, **kwargs)
            receives = name == "broadcast" and group.rank() != getattr(args[-1], "rootRank", None)
            return self._answer(name, args, receives=receives)

        return method

    def _answer(self, name: str, args: Sequence[Any], *, receives: bool) -> Any:
        """Write the outputs of a collective, and return a finished work. They are the first of ``args``, and its inputs
        the second, unless it works in place. ``receives``: it is a broadcast from another rank."""
        is_from_python = sys._getframe(2).f_globals is vars(dist.distributed_c10d)
        outputs = _tensors(args[:1])
        with torch.inference_mode():  # any tensor may be written there
            if name.startswith("recv") or (len(args) > 1 and isinstance(args[1], (list, torch.Tensor))):
                inputs = _tensors(args[1:2]) or [None]
                for at, output in enumerate(outputs):
                    fill(output, inputs[at % len(inputs)])
            elif receives and is_from_python:  # the program's sizes or indices may be uninitialised; DDP's are not
                for output in outputs:
                    if output.dtype in (torch.int32, torch.int64):
                        output.zero_()
        future: torch.futures.Future[Any] = torch.futures.Future()
        future.set_result(outputs)
        if not is_from_python:
            return torch._C._distributed_c10d._create_work_from_future(future)
        self._work = _done_work()(future, self._drop_work)
        return self._work

    def _drop_work(self) -> None:
        """The work holds the outputs, whose memory the program may free now."""
        self._work = None


@functools.cache
def _done_work() -> type:
    class DoneWork(dist.Work):  # type: ignore[misc]
        """Unlike torch's work for a future, it accepts a timeout and has a source."""

        def __init__(self, future: Any, on_use: Callable[[], None]) -> None:
            super().__init__()

            def answer(value: Any) -> Any:
                on_use()
                return value

            self.get_future, self.result = lambda: answer(future), future.value
            self.wait = self.is_completed = self.is_success = lambda *args, **kwargs: answer(True)

        def _source_rank(self) -> int:
            return int(dist.get_rank() == 0)

    return DoneWork


def is_collective(method: str) -> bool:
    """Return whether this method of a process group returns a work, according to its signature."""
    return re.search(r"\) -> \S*Work\b", getattr(dist.ProcessGroup, method, None).__doc__ or "") is not None


def _tensors(values: Sequence[Any]) -> list[Any]:
    nested = (_tensors(each) if isinstance(each, list) else [each] for each in values)
    return [each for part in nested for each in part if torch.is_tensor(each)]
