"""What a worker's page says of its device, with real collectives on the simulated one."""

import pytest

from tests.device import kit

WATCHED = """
    import itertools, time, types
    from lmres.adapters.runtime import gloo_threads
    from lmres.link import page
    from lmres.link.settings import WatchSettings
    from lmres.adapters.detectors.watch import install
    from lmres.rendezvous.workers.progress import decode

    memory = bytearray(page.PAGE_BYTES)
    page.HEADER.pack_into(memory, 0, page.PAGE_MAGIC, page.PAGE_VERSION, 1)
    session = types.SimpleNamespace(page=memory, event_counter=itertools.count(1), send=lambda line: None)
    watch, _ = install.build(session, WatchSettings(counts_always=True))
    gloo_threads.install()
    dist.init_process_group("nccl")
    rank, host_group = dist.get_rank(), dist.new_group(backend="gloo")

    def started_when(state):
        end = time.monotonic() + 60
        while True:
            view = decode(bytes(memory), bytes(memory))
            if view.device.state == state and (state == "idle" or view.device.quiet_ms >= 300):
                return view.groups[0].started
            assert time.monotonic() < end, f"waited for a device that {state}: {view}"
            time.sleep(0.02)

    x = torch.ones(8, device="cuda")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
    for _ in range(2):
        model(x).sum().backward()
    before = started_when("idle")
    gate = fakecuda.hang() if rank == 1 else None
    CALL
    assert started_when("works" if gate else "waits") == before + (not gate)
    dist.barrier(host_group)
    if gate:
        gate.set()
    assert started_when("idle") == before + 1
    assert not any(fakecuda.host_syncs("adapters/detectors/watch/timeline", main=main) for main in (True, False))
    dist.barrier(host_group)
"""
CALLS = {
    "synchronous": "dist.all_reduce(x)",
    "asynchronous": "dist.all_reduce(x, async_op=True).wait()",
    "functional": "import torch.distributed._functional_collectives as f; f.all_reduce(x, 'sum', dist.group.WORLD) + 1",
    "reducer": "model(x).sum().backward()",
}


@pytest.mark.parametrize("how", CALLS)
def test_one_device_waits_for_the_other_which_works(how: str) -> None:
    kit.run_ranks(WATCHED.replace("CALL", CALLS[how]), 2)
