"""lmres beside the less usual behaviour of NCCL's backends: aborts, launches that connect, and mixed groups."""

import signal

import pytest

from tests.device import kit

START = """
    import os, threading, time
    from datetime import timedelta
    from lmres.adapters.runtime.nccl_errors import failed_group
    from lmres.adapters.detectors.watch.flight_recorder import DEVICE

    dist.init_process_group(os.environ.get("BACKEND", "nccl"))
    rank, store = dist.get_rank(), dist.distributed_c10d._get_default_store()
    is_nccl2 = hasattr(dist, "ProcessGroupNCCL2")
    set_timeout = getattr(dist, "set_timeout", None) or dist.distributed_c10d._set_pg_timeout
    dist.all_reduce(values := torch.ones(4, device="cuda"))
    torch.cuda.synchronize()

    def until(condition):
        while not condition():
            time.sleep(0.01)

    def meet(name):
        store.set(f"{name} {rank}", "")
        store.wait([f"{name} {1 - rank}"])
"""
END = """
    meet("end")
    os._exit(0)
"""

PEER_DIES = """
    from lmres.quorum.collectives import nccl
    from lmres.quorum.collectives.gloo import GroupBroken, allreduce_options

    group = nccl.NcclGroup(store, rank, 2, 30, availability=nccl.NcclAvailability())
    group.run("allreduce", [values], allreduce_options())
    if rank == 1 and os.environ["PLACE"] == "before":
        time.sleep(0.3)
        os._exit(0)
    if os.environ["PLACE"] == "inside":
        nccl.KERNEL_TIMEOUT_S = 2.0
        if rank == 1:
            nccl.Communicator.all_reduce = lambda *_: (time.sleep(0.3), os._exit(0))
    else:
        nccl.KERNEL_TIMEOUT_S = 3600.0
    try:
        group.run("allreduce", [torch.ones(1 << 18, device="cuda")], allreduce_options())
    except GroupBroken:
        group.close()
        until(lambda: "lmres-nccl" not in {thread.name for thread in threading.enumerate()})
        os._exit(0)
    raise AssertionError("an all-reduce without its peer has succeeded")
"""


@pytest.mark.parametrize("place", ["before", "inside"])
def test_a_replica_survives_a_peer_that_dies_at_a_launch_that_connects(place: str) -> None:
    kit.run_ranks(START + PEER_DIES, 2, env={"PLACE": place})


INVALID_VALUES = """
    meet("connected")
    if rank == 0:
        set_timeout(timedelta(seconds=0.2), dist.group.WORLD)
    else:
        store.wait(["aborted"])
        time.sleep(0.2)
    dist.all_reduce(values)
    assert values.isnan().all()
    assert (failed_group() is not None) == (rank == 0)
    store.set("aborted", "")
"""


def test_only_the_aborting_rank_knows_that_the_values_are_invalid() -> None:
    env = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "2", "FAKECUDA_ABORT_SPREADS": "1"}
    kit.run_ranks(START + INVALID_VALUES + END, 2, env=env)


HUNG_GPU = """
    meet("connected")
    if rank == 1:
        os._exit(0)
    set_timeout(timedelta(seconds=0.2), dist.group.WORLD)
    gate = fakecuda.hang()
    dist.all_reduce(values)
    until(failed_group)
    time.sleep(1)
    print("alive", flush=True)
    gate.set()
    time.sleep(3600)
"""


def test_the_watchdog_cannot_end_a_process_while_its_gpu_hangs() -> None:
    env = {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0"}
    hung, _ = kit.run_ranks(START + HUNG_GPU, 2, env=env, check=False)
    assert (hung.stdout.strip(), hung.returncode) == ("alive", -signal.SIGABRT), hung.stderr


MIXED = """
    from types import SimpleNamespace
    from unittest.mock import Mock
    from lmres.adapters.detectors.watch.recorder_reader import RecorderReader

    for device in ("cpu", "cuda") if rank else ("cuda", "cpu"):  # as with a background thread
        dist.all_reduce(torch.ones(2, device=device), async_op=True)
    dist.all_reduce(values)
    torch.cuda.synchronize()
    assert [op.number for op in DEVICE.operations()] == [1, 2, 3], DEVICE.operations()

    until(lambda: all(op.has_ended for op in DEVICE.operations()))
    time.sleep(0.3)  # for the round of the watchdog
    timeline = Mock(completed_events=0)
    reader = RecorderReader(SimpleNamespace(timeline=timeline), Mock(), Mock())
    reader._follow_device()
    timeline.reset_mock()
    for _ in range(3):
        dist.all_reduce(torch.ones(2))
        reader._follow_device()
    timeline.record_state.assert_not_called()
"""


def test_cpu_collectives_of_a_mixed_group_are_neither_numbers_nor_progress_of_the_gpu() -> None:
    kit.run_ranks(START + MIXED + END, 2, env={"BACKEND": "cpu:gloo,cuda:nccl", "GLOO_SOCKET_IFNAME": "lo"})


BLOCKING = """
    assert "fakecuda-watchdog" not in {thread.name for thread in threading.enumerate()}
    assert is_nccl2 or "does not follow" in DEVICE.problem()
"""


def test_a_recorder_without_a_watchdog_does_not_replace_the_counting() -> None:
    kit.run_ranks(START + BLOCKING + END, 2, env={"NCCL_BLOCKING_WAIT": "1"})
