"""Quorum mode uses NCCL beside the program's own groups, by NCCL's rules for several communicators."""

import pytest

from tests.device import kit

PROGRAM = """
    import os, threading, time
    from fakecuda.nccl.communicator import Communicator as Simulated, backends
    from lmres import quorum
    from lmres.quorum.collectives.nccl import NcclGroup, NcclAvailability
    from lmres.quorum.collectives.gloo import allreduce_options

    launches, launch = [], Simulated.launch

    def noting(self, operations, *arguments, **settings):
        (config,) = (each.options.config for each in backends if each.communicator is self)
        launches.append((operations[0].inputs[0].numel(), 0 if getattr(config, "blocking", 1) == 0 else None))
        return launch(self, operations, *arguments, **settings)

    def settings():
        return {name: value for name, value in os.environ.items() if "NCCL" in name}

    os.environ["TORCH_NCCL_DUMP_ON_TIMEOUT"] = os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"
    dist.init_process_group("nccl")
    rank, before, Simulated.launch = dist.get_rank(), settings(), noting
    CONNECT
    for size in (2, 3):  # the first one connects
        ours, own = torch.ones(size, device="cuda"), torch.ones(10 * size, device="cuda")
        if rank == 0:  # its GPU is late, and its host is not
            threading.Timer(0.3, fakecuda.hang().set).start()
        work = START
        if rank == 1:
            time.sleep(0.1)
        dist.all_reduce(own)
        WAIT
        assert ours.tolist() == [2] * size
    assert launches == [(1, 0), (2, 0), (20, None), (3, 0), (30, None)], launches
    assert settings() == before
    dist.barrier()
    os._exit(0)
"""
WAYS = {
    "between replicas": (
        "group = NcclGroup(dist.distributed_c10d._get_default_store(), rank, 2, 30, availability=NcclAvailability())",
        "group.start('allreduce', [ours], allreduce_options(dist.ReduceOp.SUM))",
        "group.wait([work])",
    ),
    "by itself": (
        "(group := quorum.ProcessGroupNCCL()).configure(f\"127.0.0.1:{os.environ['MASTER_PORT']}/ours\", '', rank, 2)",
        "group.allreduce([ours])",
        "work.wait()",
    ),
}


@pytest.mark.parametrize("way", WAYS)
def test_all_ranks_launch_in_the_order_of_the_program(way: str) -> None:
    connect, start, wait = WAYS[way]
    kit.run_ranks(PROGRAM.replace("CONNECT", connect).replace("START", start).replace("WAIT", wait), 2)
