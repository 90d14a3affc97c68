"""The rules of seeded timing and noise: ``seeded.py CASE`` runs the function of that name, with ``FAKECUDA_SEED``."""

import os
import sys
import threading

import fakecuda
import torch
from fakecuda import timing
from torch import nn


def the_host_launches_a_whole_burst_before_the_device_starts_it():
    timing.MAX_HOLD_S = 600
    launched = []
    for _ in range(600):
        fakecuda.launch(lambda: launched.append(fakecuda.default.launched))
        os.sched_yield()
    torch.cuda.synchronize()
    assert launched[0] >= min(timing.BURST_LENGTHS), launched


def a_wait_starts_only_the_streams_that_it_depends_on():
    timing.MAX_HOLD_S = 600
    needed, unrelated = torch.cuda.Stream(), torch.cuda.Stream()
    ran = []
    needed.launch(lambda: ran.append("needed"))
    unrelated.launch(lambda: ran.append("unrelated"))
    fakecuda.default.wait_stream(needed)
    fakecuda.default.synchronize()
    assert ran == ["needed"]
    waiter = threading.Thread(target=unrelated.synchronize)
    waiter.start()
    waiter.join(60)
    assert ran == ["needed", "unrelated"]


def the_device_makes_progress_without_a_wait():
    ran = threading.Event()
    fakecuda.launch(ran.set)
    assert ran.wait(60)


def the_ranks_have_unequal_speeds():
    speeds = set()
    for rank in range(4):
        os.environ["RANK"] = str(rank)
        speeds.add(timing.operation_s())
    assert len(speeds) == 4


def the_seed_decides_the_bursts_and_their_durations():
    def durations(seed):
        os.environ["FAKECUDA_SEED"] = seed
        schedule = timing.Schedule(0)
        for number in range(1, 2000):
            schedule.note_launch(number)
        return [duration_s for _, duration_s in schedule._queued]

    timing.OPERATION_S = (1.0,)
    assert durations("1") == durations("1") != durations("2")


def layers_have_noise_in_the_last_bit_unless_torch_is_deterministic():
    def results(layer, x):
        y = layer(x)
        return y, *torch.autograd.grad(y.sum(), layer.weight)

    for layer, shape in ((nn.Linear(16, 16), (8, 16)), (nn.Conv2d(4, 4, 3), (2, 4, 8, 8))):
        x = torch.randn(shape, device="cuda")
        torch.use_deterministic_algorithms(False)
        noisy = results(layer.cuda(), x)
        torch.use_deterministic_algorithms(True)
        for found, exact in zip(noisy, results(layer, x), strict=True):
            assert (found.view(torch.int32) - exact.view(torch.int32)).abs().max().item() == 1


def noise_keeps_zeros_and_infinities():
    values = torch.tensor([0.0, torch.inf, -torch.inf], device="cuda")
    assert torch.zeros_like(values).index_add(0, torch.arange(3, device="cuda"), values).equal(values)


if __name__ == "__main__":
    globals()[sys.argv[1]]()
