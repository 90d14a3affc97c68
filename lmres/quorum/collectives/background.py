"""Collectives of one group that run beside the program, each with a time limit and a future."""

from __future__ import annotations

import contextlib
import functools
import queue
import threading
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from lmres.quorum.collectives.gloo import GlooGroup, GroupBroken
from lmres.quorum.collectives.nccl import NcclGroup
from lmres.quorum.collectives.works import FutureWork
from lmres.system.time_limit import TimeLimit

_END_S = 10.0


class BackgroundCollectives:
    """Runs the collectives of a group in a thread, one after the other, as all members must launch them in the same
    order. Each ``send`` and ``recv`` runs at once. After the first ``error`` the group is cut, and all calls fail."""

    def __init__(self, group: GlooGroup) -> None:
        self.group = group
        self.error: Exception | None = None
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._open: set[torch.futures.Future[object]] = set()
        self._thread = threading.Thread(target=self._work, name="lmres-collectives", daemon=True)
        self._thread.start()

    def start(self, collective: str, calls: Sequence[tuple[object, ...]], result: object, limit_s: float) -> FutureWork:
        """Run a collective once for each of ``calls``, which are its arguments."""
        gpus = list({each.device for each in tree_leaves(calls) if isinstance(each, torch.Tensor) and each.is_cuda})
        future: torch.futures.Future[object] = torch.futures.Future(devices=gpus)
        stream, is_launched = torch.cuda.current_stream(gpus[0]) if gpus else None, threading.Event()

        def launch() -> list[dist.Work]:
            try:
                return [self.group.start(collective, *arguments) for arguments in calls]
            finally:
                is_launched.set()

        def run(works: list[dist.Work] | None = None) -> None:
            limit, failure = TimeLimit(limit_s), None
            with torch.cuda.stream(stream) if gpus else contextlib.nullcontext():
                try:
                    self.group.wait(launch() if works is None else works, limit)
                except GroupBroken:
                    self.abort(_timed_out(limit_s) if limit.is_over() else "Connection closed by peer")
                    failure = RuntimeError(f"{collective}: {self.error}")
                except Exception as error:  # gloo refuses the arguments
                    failure = RuntimeError(f"{collective}: {error}")
                self._open.discard(future)
                future.set_result(result) if failure is None else future.set_exception(failure)

        self._open.add(future)
        if collective in ("send", "recv"):
            works = None
            with contextlib.suppress(GroupBroken, RuntimeError):  # ``run`` tries it again, and reports that
                works = launch()
            threading.Thread(target=functools.partial(run, works), name="lmres-transfer", daemon=True).start()
        else:
            self._calls.put(run)
            uses_nccl = gpus and collective == "allreduce" and isinstance(self.group, NcclGroup)
            waits = uses_nccl and threading.current_thread() is not self._thread  # a callback of a future may call
            if waits and not TimeLimit(limit_s).wait(is_launched.wait):  # before the caller's next use of NCCL
                self.abort(_timed_out(limit_s))
        return FutureWork(future, lambda waited_s: self.abort(_timed_out(waited_s)))

    def abort(self, why: str) -> None:
        """End all collectives of all members with an error."""
        self.error = self.error or RuntimeError(f"the process group was aborted: {why}")
        self.group.cut()

    def close(self) -> None:
        """Leave the group. The other members may still finish what this one has finished."""
        self.stop()
        self.group.let_go()

    def stop(self) -> None:
        """End the thread, and the group too if a collective still runs."""
        if self._open:
            self.abort("it was closed during a collective")
        self._calls.put(None)
        if threading.current_thread() is not self._thread:  # a callback of a future may close it
            self._thread.join(_END_S)

    def _work(self) -> None:
        while (run := self._calls.get()) is not None:
            run()
            del run  # it holds tensors


def _timed_out(limit_s: float) -> str:
    return f"it has timed out after {limit_s:g} s"
