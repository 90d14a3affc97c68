"""The pace that a worker writes to its page, with real collectives on the simulated device."""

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
    x, model = torch.ones(8, device="cuda"), torch.nn.Linear(8, 8).cuda()
    dist.all_reduce(x)

    def end_step(step):
        page.COUNTERS.pack_into(memory, page.COUNTERS_OFFSET, step, 0)
        model(x)

    def pace_after(steps):
        end = time.monotonic() + 60
        while (pace := decode(bytes(memory), bytes(memory)).device_times)[:1] != (steps + 1,):
            assert time.monotonic() < end, f"waited for {steps} measured steps: {pace}"
            time.sleep(0.02)
        assert watch.enabled and watch.timeline.enabled
        assert not any(fakecuda.host_syncs("adapters/detectors/watch/", main=main) for main in (True, False))
        return pace

    end_step(0)
    pace_after(0)
"""
HELD = """
    gate = fakecuda.hang() if dist.get_rank() == 1 else None
    main, side = torch.cuda.current_stream(), torch.cuda.Stream()
    side.wait_stream(main)
    CALL
    end_step(1)
    end = time.monotonic() + 60
    while decode(bytes(memory), bytes(memory)).device.quiet_ms < 500:
        assert time.monotonic() < end, "waited for the device to stand still"
        time.sleep(0.02)
    dist.barrier(host_group)
    if gate:
        gate.set()
    _, waiting, kernels, *_ = pace_after(1)
    assert kernels > waiting if gate else waiting > kernels, (waiting, kernels)
    dist.barrier(host_group)
"""
CALLS = {
    "on its stream": "dist.all_reduce(x)",
    "for a work": "dist.all_reduce(x, async_op=True).wait()",
    "for a stream": "with torch.cuda.stream(side): dist.all_reduce(x)\n    main.wait_stream(side)",
}


@pytest.mark.parametrize("how", CALLS)
def test_the_time_of_one_devices_kernel_is_waiting_on_the_other(how: str) -> None:
    group = '    host_group = dist.new_group(backend="gloo")\n'
    kit.run_ranks(WATCHED + group + HELD.replace("CALL", CALLS[how]), 2)


def test_a_compiled_function_stays_one_graph() -> None:
    compiled = """
    graphs = []
    inner = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.ReLU()).cuda()
    model = torch.compile(inner, backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True)
    with torch.no_grad():
        for step in range(1, 4):
            end_step(step)
    pace_after(3)
    assert len(graphs) == 1, graphs
    """
    kit.run_ranks(WATCHED + compiled, 2)
