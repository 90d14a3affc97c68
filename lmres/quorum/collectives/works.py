"""Future-based ``Work`` handles, which the process groups of quorum mode return from their collectives."""

import threading
from collections.abc import Callable, Iterable
from datetime import timedelta
from typing import Any

import torch
from torch._C._distributed_c10d import Work


class FutureWork(Work):
    """A ``Work`` that completes when a future does.

    Args:
        future: Provides the result or the error.
        on_timeout: Called with the timeout in seconds when a ``wait`` times out. The wait then continues until the
            future completes.
    """

    def __init__(self, future: torch.futures.Future[object], on_timeout: Callable[[float], None] | None = None) -> None:
        super().__init__()
        self.future = future
        self._on_timeout = on_timeout

    def wait(self, timeout: timedelta | None = None) -> bool:
        if timeout and self._on_timeout is not None and not self.future.done():  # in torch, 0 means no timeout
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
    """A ``Work`` that completes when its collective unit finishes.

    Args:
        result: The tensors that the future will hold. They determine the future's CUDA devices.
        finish: Called by ``wait`` to finish the unit. None if other code finishes the unit.
    """

    def __init__(self, result: Iterable[torch.Tensor] = (), finish: Callable[[], None] | None = None) -> None:
        devices = {tensor.device for tensor in result if tensor.is_cuda}
        super().__init__(torch.futures.Future(devices=list(devices)))
        self._finish = finish

    def wait(self, timeout: timedelta | None = None) -> bool:
        if self._finish is not None and not self.future.done():
            self._finish()
        return super().wait()


def completed_work(result: Any, tensors: Iterable[torch.Tensor] | None = None) -> FutureWork:
    """Return a ``Work`` that has already completed.

    Args:
        result: The value of the work's future.
        tensors: The tensors inside ``result``, if that is not a flat list of tensors.
    """
    work = LaterWork(result if tensors is None else tensors)
    work.future.set_result(result)
    return work
