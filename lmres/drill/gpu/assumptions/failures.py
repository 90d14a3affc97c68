"""How torch's NCCL backend fails: its timeouts, errors and aborts. Each check has two ranks."""

import os
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from lmres.adapters.runtime.nccl_errors import failed_group
from lmres.drill.gpu.assumptions.collectives import PEER_TIMEOUT
from lmres.drill.gpu.assumptions.streams import launch_long_kernel
from lmres.drill.gpu.assumptions.verdict import AssumptionBroken, require
from lmres.quorum.collectives.nccl import Communicator
from lmres.scout.evidence import classify_exception
from lmres.scout.health.probes import pair_process


def abort_after_timeout_blames_no_reporter() -> None:
    group = _short_lived_group()
    if dist.get_rank() == 0:
        dist.all_reduce(torch.ones(4, device="cuda"), group=group)
    time.sleep(3600)


def abort_after_network_error_blames_no_reporter() -> None:
    """Over sockets, NCCL notices that its peer has ended."""
    values = torch.ones(1024, device="cuda")
    dist.all_reduce(values)
    torch.cuda.synchronize()
    if dist.get_rank() == 1:
        time.sleep(1)
        os._exit(0)
    dist.all_reduce(values, async_op=True)
    time.sleep(3600)


def error_is_published_before_kernels_are_aborted() -> None:
    """A snapshot that contains the result of an aborted collective can therefore be recognized."""
    group = _short_lived_group()
    store = dist.distributed_c10d._get_default_store()
    require(failed_group() is None, "a healthy group has an error")
    if dist.get_rank() == 0:
        dist.all_reduce(torch.ones(4, device="cuda"), group=group)
        torch.cuda.synchronize()
        require(failed_group() == group.group_name, "the kernel has ended before its group had an error")
        store.set("aborted", "yes")
    store.wait(["aborted"], PEER_TIMEOUT)
    os._exit(0)


def replicas_connect_at_first_launch_and_can_abort() -> None:
    """The ranks are reversed, so that a backend which derives its GPU from the rank takes the wrong one."""
    store = dist.distributed_c10d._get_default_store()
    device = torch.device("cuda", torch.cuda.current_device())
    if dist.get_rank() == 1:
        store.wait(["constructed"], PEER_TIMEOUT)
    communicator = Communicator(dist.PrefixStore("replicas", store), 1 - dist.get_rank(), 2, device)
    store.set("constructed", "yes")
    values = torch.ones(4, device=device)
    communicator.all_reduce(values, dist.ReduceOp.SUM)
    torch.cuda.synchronize()
    require(values[0].item() == 2, "the collective has given a wrong sum")

    if dist.get_rank() == 0:
        is_completed = communicator.all_reduce(values, dist.ReduceOp.SUM)
        require(not is_completed(), "a collective has completed without its peer")
        communicator.abort()
        torch.cuda.synchronize()
        try:
            communicator.all_reduce(values, dist.ReduceOp.SUM)
        except RuntimeError as error:
            require("NCCL" in str(error), error)
            require(classify_exception(type_name=type(error).__name__, message=str(error)).weight == "secondary", error)
        else:
            raise AssumptionBroken("an aborted communicator has launched a collective")
        store.set("aborted", "yes")
    else:
        store.wait(["aborted"], PEER_TIMEOUT)
        communicator.abort()


def launch_that_connects_ends_at_its_timeout() -> None:
    """With ``nccl2``, quorum mode aborts only between launches. A launch without its peer must return or raise."""
    store = dist.distributed_c10d._get_default_store()
    device = torch.device("cuda", torch.cuda.current_device())
    communicator = Communicator(dist.PrefixStore("replicas", store), dist.get_rank(), 2, device)
    communicator.all_reduce(torch.ones(1, device=device), dist.ReduceOp.SUM)
    torch.cuda.synchronize()
    if dist.get_rank() == 0 and hasattr(dist, "ProcessGroupNCCL2"):
        communicator.timeout = timedelta(seconds=1)
        try:
            communicator.all_reduce(torch.ones(1 << 20, device=device), dist.ReduceOp.SUM)
        except RuntimeError as error:
            require(classify_exception(type_name=type(error).__name__, message=str(error)).weight == "secondary", error)
    store.set(f"launched {dist.get_rank()}", "yes")
    store.wait(["launched 0", "launched 1"], PEER_TIMEOUT)
    communicator.abort()
    torch.cuda.synchronize()


def abort_waits_for_a_busy_gpu() -> None:
    """The watchdog therefore cannot end a worker whose GPU hangs. lmres names that worker either way."""
    group = dist.new_group()
    values = torch.ones(4, device="cuda")
    dist.all_reduce(values, group=group)
    torch.cuda.synchronize()
    store = dist.distributed_c10d._get_default_store()
    if dist.get_rank() == 0:
        kernel_end = launch_long_kernel()
        dist.all_reduce(values, group=group)
        group.abort()
        require(kernel_end.query(), "the abort has returned before the GPU reached the collective")
        store.set("aborted", "yes")
    store.wait(["aborted"], PEER_TIMEOUT)
    os._exit(0)


def pair_check_runs_on_each_gpu() -> None:
    """The ranks swap their GPUs, which a group that is split from the default group would refuse."""
    store = dist.PrefixStore("pair", dist.distributed_c10d._get_default_store())
    own = torch.cuda.current_device()
    device = torch.device("cuda", (1 - dist.get_rank()) % torch.cuda.device_count())
    backend = pair_process._create_backend(store, dist.get_rank(), device)
    values = torch.ones(4, device=device)
    backend.allreduce([values], dist.AllreduceOptions()).wait()
    require(values[0].item() == 2, "the collective has given a wrong sum")
    torch.cuda.set_device(own)
    dist.barrier()


def _short_lived_group() -> dist.ProcessGroup:
    group = dist.new_group()
    dist.all_reduce(torch.ones(4, device="cuda"), group=group)
    torch.cuda.synchronize()
    set_timeout = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout
    set_timeout(timedelta(seconds=1), group)
    return group
