"""The works that our process groups return. Each ends with a future."""

import threading
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

import torch
from torch._C._distributed_c10d import Work


class FutureWork(Work):
    """A work that is complete when its future is. ``on_timeout`` is called if a ``wait`` with a limit is in vain."""

    def __init__(self, future: torch.futures.Future[object], on_timeout: Callable[[float], None] | None = None) -> None:
        super().__init__()
        self.future = future
        self._on_timeout = on_timeout

    def wait(self, timeout: timedelta | None = None) -> bool:
        if timeout and self._on_timeout is not None and not self.future.done():  # for torch, 0 is no limit
            completed = threading.Event()
            self.future.add_done_callback(lambda _: completed.set())
            if not completed.wait(timeout.total_seconds()):
                self._on_timeout(timeout.total_seconds())
        self.future.wait()
        return True

    def is_completed(self) -> bool:
        return bool(self.future.done())

    def result(self) -> Any:
        return self.future.value()

    def get_future(self) -> torch.futures.Future[object]:
        return self.future


class LaterWork(FutureWork):
    """A work that is complete when its unit is finished. ``result``: the tensors that its future will have. ``finish``
    finishes the unit, None if another call does."""

    def __init__(self, result: Iterable[torch.Tensor] = (), finish: Callable[[], None] | None = None) -> None:
        devices = {tensor.device for tensor in result if tensor.is_cuda}
        super().__init__(torch.futures.Future(devices=list(devices)))
        self._finish = finish

    def wait(self, timeout: timedelta | None = None) -> bool:
        if self._finish is not None and not self.future.done():
            self._finish()
        return super().wait()


def completed_work(result: Any, tensors: Iterable[torch.Tensor] | None = None) -> FutureWork:
    """Return a finished work. ``tensors``: those in its result, if that is not a list of them."""
    work = LaterWork(result if tensors is None else tensors)
    work.future.set_result(result)
    return work
