"""Collectives on device tensors. They are queued like kernels, so the host never waits for a peer. gloo runs them on
the stream. A dead peer makes them hang, until a watchdog aborts the process."""

from __future__ import annotations

import os
import sys
import threading
import time
import warnings
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves, tree_map

from . import streams
from .tensors import CPU, host

COLLECTIVES = ("allreduce_", "broadcast_", "allgather_", "_allgather_base_", "_reduce_scatter_base_", "barrier")
_library = torch.library.Library("c10d", "IMPL")
_init_process_group = dist.init_process_group
_pending: dict[object, float] = {}


def _queued(op: Any) -> Callable[..., Any]:
    def launch(*args: Any, **kwargs: Any) -> Any:
        on_host, key = tree_map(host, args), object()
        _pending[key] = time.monotonic()

        def run() -> None:
            try:
                dist.Work.unbox(tree_leaves(op.redispatch(CPU, *on_host, **kwargs))[-1]).wait()
            except RuntimeError:
                threading.Event().wait()  # NCCL does not notice a dead peer
            del _pending[key]

        streams.launch(run)
        future: Any = torch.futures.Future()
        future.set_result(tree_leaves(args[0]))
        work = torch._C._distributed_c10d._create_work_from_future(future).boxed()
        return (args[0], work) if len(op._schema.returns) == 2 else work

    return launch


def _watch(timeout_s: float) -> None:
    while all(time.monotonic() - since < timeout_s for since in list(_pending.values())):
        time.sleep(0.1)
    print("fakecuda: Watchdog caught collective operation timeout", file=sys.stderr, flush=True)
    os.abort()


def init_process_group(
    backend: str | None = None, *, timeout: timedelta | None = None, device_id: Any = None, **more: Any
) -> None:
    threading.Thread(target=_watch, args=(timeout.total_seconds() if timeout else 600.0,), daemon=True).start()
    _init_process_group("gloo", **more)


def install() -> None:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about kernels that are replaced
        for name in COLLECTIVES:
            _library.impl(name, _queued(getattr(torch.ops.c10d, name).default), "CUDA")
    dist.init_process_group = init_process_group
    dist.Logger.set_runtime_stats_and_log = lambda _: None  # DDP's timer needs real CUDA events
