"""What ranks check of the simulated NCCL: ``nccl_cases.py STORE_FILE CASE...``. It prints those that pass."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta

import fakecuda
import torch
import torch.distributed as dist
from recorder import IS_NCCL2, dump, entries
from torch.distributed import _functional_collectives as functional
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

RANK, SIZE = int(os.environ["RANK"]), 2
STORE = dist.FileStore(sys.argv[1], -1)
BOUND = timedelta(seconds=120)


def mine(*shape: int) -> torch.Tensor:
    return torch.full(shape or (2,), RANK + 1.0, device="cuda")


def late_rank(key: str) -> None:
    """Hold the stream of rank 1 until ``key`` is set."""
    if RANK == 1:
        fakecuda.current_stream().launch(lambda: dist.FileStore(sys.argv[1], -1).wait([key], BOUND))


def wait_for(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + BOUND.total_seconds()
    while not condition():
        assert time.monotonic() < deadline_s, entries()[-3:]
        time.sleep(0.01)


def results() -> None:
    assert dist.get_backend() == dist.group.WORLD.name() == "nccl"
    for operation, expected in (("SUM", 3), ("AVG", 1.5), ("MAX", 2), ("MIN", 1), ("PRODUCT", 2)):
        dist.all_reduce(x := mine(), getattr(dist.ReduceOp, operation))
        assert x.tolist() == [expected] * 2
    dist.broadcast(x := mine(), 1)
    assert x.tolist() == [2, 2]
    dist.reduce(x := mine(), 0)
    assert x.tolist() == [[3, 3], [2, 2]][RANK]
    dist.all_gather_single(x := mine(4), mine())
    assert x.tolist() == [1, 1, 2, 2]
    dist.reduce_scatter_single(y := mine(), x)
    assert y.tolist() == [2 * RANK + 2] * 2
    dist.all_to_all_single(x := mine(2 + 2 * RANK), mine(3), [RANK + 1] * 2, [1, 2])
    assert x.tolist() == [[1, 2], [1, 1, 2, 2]][RANK]
    dist.scatter(x := mine(), [mine() * 5, mine() * 7] if RANK == 0 else None)
    dist.gather(x, parts := [mine(), mine()] if RANK == 1 else None, 1)
    assert parts is None or [each.tolist() for each in parts] == [[5, 5], [7, 7]]
    dist.all_gather_object(names := [None, None], "x" * RANK)
    assert names == ["", "x"]
    assert [each.tolist() for each in functional.all_reduce_coalesced([mine(), mine(1)], "sum", dist.group.WORLD)] == [
        [3, 3],
        [3],
    ]


def sends() -> None:
    x = mine()
    (dist.recv if RANK else dist.send)(x, 1 - RANK)
    assert x.tolist() == [1, 1]
    for work in dist.batch_isend_irecv([dist.P2POp(dist.isend, mine(), 1 - RANK), dist.P2POp(dist.irecv, x, 1 - RANK)]):
        work.wait()
    assert x.tolist() == [2 - RANK] * 2
    wait_for(lambda: entries()[-1]["state"] == "completed")
    batch = [(each["profiling_name"].split()[0], each["is_p2p"], each["state"]) for each in entries()[-3:]]
    if IS_NCCL2:
        assert batch[1:] == [("nccl2:send", True, "completed"), ("nccl2:recv", True, "completed")]
    else:
        members = [("nccl:send", True, "scheduled"), ("nccl:recv", True, "scheduled")]
        assert batch == [*members, ("nccl:coalesced", False, "completed")]


def read_without_wait() -> None:
    """The planted bug: rank 0 reads before ``wait``, and gets its own values."""
    x = mine()
    late_rank("read")
    work = dist.all_reduce(x, async_op=True)
    if RANK == 0:
        assert x.tolist() == [1, 1]
        work.wait()  # the host goes on
        after = x.clone()
        assert not work.is_completed() and not torch.cuda.current_stream().record_event().query()
        STORE.set("read", "")
        assert after.tolist() == [3, 3] and work.is_completed()
    work.wait()


def input_of_another_stream() -> None:
    """The planted bug: NCCL waits for the caller's stream, and not for the one that computes the input."""
    side, gate, x = torch.cuda.Stream(), threading.Event(), mine()
    side.wait_stream(torch.cuda.current_stream())
    side.launch(gate.wait)
    with torch.cuda.stream(side):
        x.mul_(10)
    dist.all_reduce(x, async_op=True).wait()
    assert x.tolist() == [3, 3]
    gate.set()
    side.synchronize()


def synchronous() -> None:
    options, x = dist.AllreduceOptions(), mine()
    options.asyncOp = False
    late_rank("synchronous")
    assert (dist.group.WORLD.allreduce([x], options) is not None) == IS_NCCL2
    if RANK == 0:
        assert not torch.cuda.current_stream().record_event().query()
        assert entries()[-1]["state"] != "completed"
        STORE.set("synchronous", "")
    assert x.tolist() == [3, 3]
    wait_for(lambda: entries()[-1]["state"] == "completed")


def future() -> None:
    late_rank("future")
    doubled = dist.all_reduce(mine(), async_op=True).get_future().then(lambda done: done.value()[0] * 2)
    assert doubled.done()
    x = doubled.wait()
    if RANK == 0:
        STORE.set("future", "")
    assert x.tolist() == [6, 6]


def ddp() -> None:
    for hook in (None, default_hooks.allreduce_hook, default_hooks.fp16_compress_hook):
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, bias=False).cuda())
        if hook is not None:
            model.register_comm_hook(None, hook)
        for step in range(3):
            model.zero_grad()
            loss, key = model(mine(1, 2)).sum(), f"ddp {hook and hook.__name__} {step}"
            late_rank(key)
            loss.backward()
            gradient = model.module.weight.grad.clone()
            if RANK == 0:
                STORE.set(key, "")
            assert gradient.tolist() == [[1.5, 1.5]]


def start_and_completion() -> None:
    group = dist.new_group()
    group._enable_collectives_timing()
    dist.barrier(group, device_ids=[0])
    late_rank("seen")
    for _ in range(2):
        dist.all_reduce(mine(), group=group)
    is_started = RANK == 0 and not IS_NCCL2
    expected = ["2", "-1", "0"] if IS_NCCL2 else ["3", str(2 - RANK), "1"]  # nccl2 numbers its operations from 0

    def status() -> list[str]:
        numbers = dump()["pg_status"][str(entries()[-1]["pg_id"])]
        return [numbers[f"last_{each}_collective"] for each in ("enqueued", "started", "completed")]

    wait_for(lambda: status() == expected)
    assert [each["state"] for each in entries()[-2:]] == ["started" if is_started else "scheduled", "scheduled"]
    if STORE.add("looked", 1) == 2:
        STORE.set("seen", "")
    torch.cuda.synchronize()


def abort_and_begin_again() -> None:
    group, x = dist.new_group(), mine()
    dist.barrier(group, device_ids=[0])
    if RANK == 0:
        work = dist.all_reduce(x, group=group, async_op=True)  # rank 1 never comes
        group.abort()
        assert x.isnan().all()
        try:
            work.wait()
        except dist.DistBackendError as error:
            assert IS_NCCL2 and "NCCL operation failed" in str(error)
        else:
            assert not IS_NCCL2
        try:
            dist.all_reduce(x, group=group)
        except RuntimeError as error:
            assert "aborted" in str(error) and isinstance(error, dist.DistBackendError) != IS_NCCL2
        else:
            raise AssertionError("an aborted group has run a collective")
    dist.destroy_process_group()
    dist.init_process_group("nccl", store=STORE, rank=RANK, world_size=SIZE, device_id=torch.device("cuda", 0))
    dist.all_reduce(x := mine())
    assert x.tolist() == [3, 3]


def mesh() -> None:
    """After ``device_id`` torch splits its groups from the default one."""
    made = dist.init_device_mesh("cuda", (2, 1), mesh_dim_names=("replicate", "shard"))
    for name, expected in (("replicate", 3), ("shard", RANK + 1)):
        dist.all_reduce(x := mine(), group=made.get_group(name))
        assert x.tolist() == [expected] * 2


def dead_peer() -> None:
    """Ends this process."""
    dist.barrier(device_ids=[0])
    STORE.set(f"passed {RANK}", "")
    if RANK == 1:
        STORE.wait(["passed 0"], BOUND)
        os._exit(0)
    (dist.set_timeout if IS_NCCL2 else dist.distributed_c10d._set_pg_timeout)(timedelta(seconds=0.3))
    dist.all_reduce(x := mine())
    x.tolist()


if __name__ == "__main__":
    dist.init_process_group("nccl", store=STORE, rank=RANK, world_size=SIZE)
    dist.barrier(device_ids=[0])
    for case in sys.argv[2:]:
        globals()[case]()
        print(case, flush=True)
