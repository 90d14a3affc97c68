"""What torch's flight recorder and the marks before launches show of NCCL's operations. Each check has two ranks."""

import sys
import time
from collections.abc import Callable

import torch
import torch.distributed as dist

from lmres.adapters.detectors.watch import flight_recorder
from lmres.adapters.detectors.watch.flight_recorder import DEVICE, RecordedOp
from lmres.adapters.detectors.watch.launch_marks import LaunchMarks
from lmres.drill.gpu.assumptions.collectives import PEER_TIMEOUT, SETTLE_S
from lmres.drill.gpu.assumptions.streams import launch_long_kernel
from lmres.drill.gpu.assumptions.verdict import require


def recorder_completes_entries_without_further_launches() -> None:
    dist.all_reduce(torch.ones(3, device="cuda"))
    dist.broadcast(torch.ones(5, device="cuda"), 0, async_op=True)
    _wait_for("the end of all entries", lambda: all(op.has_ended for op in DEVICE.operations()))
    found = [(op.number, op.name, op.shape) for op in DEVICE.operations()]
    require(found == [(1, "allreduce", "float32[3]"), (2, "broadcast", "float32[5]")], found)
    require(not DEVICE.problem(), DEVICE.problem())


def cpu_collectives_take_no_numbers_of_the_gpu() -> None:
    for device in ("cuda", "cpu", "cpu", "cuda"):
        dist.all_reduce(torch.ones(3, device=device))
    require([op.number for op in DEVICE.operations()] == [1, 2], DEVICE.operations())


def blocking_wait_keeps_the_counters_or_the_recorder_is_refused() -> None:
    dist.all_reduce(torch.ones(3, device="cuda"))
    before = DEVICE.counters()
    for _ in range(2):
        dist.all_reduce(torch.ones(3, device="cuda"))
    if not DEVICE.problem():
        require(DEVICE.counters() != before, "the recorder has not counted two collectives")
        _wait_for("the end of all entries", lambda: all(op.has_ended for op in DEVICE.operations()))


def batch_of_sends_is_pending_and_no_collective() -> None:
    values = _connected_values()
    store = dist.distributed_c10d._get_default_store()

    def exchange() -> list[dist.Work]:
        peer = 1 - dist.get_rank()
        transfers = [dist.P2POp(dist.isend, values + 1, peer), dist.P2POp(dist.irecv, values, peer)]
        return list(dist.batch_isend_irecv(transfers))

    for work in exchange():  # the first batch connects the pair, which blocks the host
        work.wait()
    _wait_for("the end of the first batch", lambda: all(op.has_ended for op in DEVICE.operations()))
    if dist.get_rank() == 1:
        store.wait(["rank 0 has looked"], PEER_TIMEOUT)
    works = exchange()
    if dist.get_rank() == 0:
        time.sleep(SETTLE_S)
        require(not DEVICE.operations()[-1].has_ended, "the batch has ended before the peer joined it")
        store.set("rank 0 has looked", "yes")
    for work in works:
        work.wait()
    _wait_for("the end of the second batch", lambda: all(op.has_ended for op in DEVICE.operations()))
    require([op.number for op in DEVICE.operations() if op.number] == [1], DEVICE.operations())


def only_the_waiting_gpu_has_started() -> None:
    values = _connected_values()
    marks = _marks()

    def newest() -> RecordedOp:
        return marks.with_starts(DEVICE.operations(), pending_mark_ns=0)[-1]

    for async_op in (False, True):
        dist.barrier()
        kernel_end = launch_long_kernel() if dist.get_rank() == 1 else None
        dist.all_reduce(values, async_op=async_op)
        if kernel_end is None:
            _wait_for("the start of the collective", lambda: newest().has_started)
            require(not newest().has_ended, "the start was seen only at the end")
        else:
            require(
                not newest().has_started or kernel_end.query(), "a GPU in its own kernel has started the collective"
            )
        torch.cuda.synchronize()


def launch_marks_run_no_python_and_allow_graphs() -> None:
    values = _connected_values()
    _marks()
    dist.all_reduce(values)
    files: list[str] = []
    sys.setprofile(lambda frame, *_: files.append(frame.f_code.co_filename))
    dist.all_reduce(values)
    sys.setprofile(None)
    own_files = {name for name in files if name.endswith(("launch_marks.py", "torch/cuda/streams.py"))}
    require(not own_files, own_files)

    values.fill_(1)
    torch.cuda.synchronize()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, capture_error_mode="thread_local"):
        dist.all_reduce(values)
    graph.replay()
    dist.all_reduce(values)
    require(values[0].item() == 4, "the replay has given a wrong sum")
    _wait_for("the end of all entries", lambda: all(op.has_ended for op in DEVICE.operations()))


def _connected_values() -> torch.Tensor:
    values = torch.ones(1024, device="cuda")
    dist.all_reduce(values)
    torch.cuda.synchronize()
    return values


def _marks() -> LaunchMarks:
    marks = LaunchMarks()
    marks.follow(flight_recorder.process_groups(), torch.cuda.current_device())
    return marks


def _wait_for(what: str, condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + PEER_TIMEOUT.total_seconds()
    while not condition():
        require(time.monotonic() < deadline_s, f"waited for {what}: {DEVICE.operations()}")
        time.sleep(0.01)
