"""Replay models on the device: ``replayed.py CASE`` runs the function of that name, which asserts."""

import itertools
import sys
import threading
import warnings
from unittest import mock

import fakecuda
import torch
from torch import nn
from torch.nn import functional

from lmres.adapters.capture.async_reads import AsyncDigest
from lmres.adapters.detectors.replay import kernels
from lmres.adapters.detectors.replay.player import Replayer


class Rank:
    """Trains a model whose last layer is ``part``, and replays at every step."""

    def __init__(self, part, *, shape=(8, 16), hidden=2048):
        torch.manual_seed(0)
        layers = nn.Linear(16, hidden), nn.Linear(hidden, 16), nn.Linear(16, 16)
        self.model = nn.Sequential(*layers, part()).cuda()
        self.data = torch.ones(shape, device="cuda")
        self.said, self.covered, self.step = [], [], 0
        self.player = Replayer(
            1, on_result=lambda **said: self.said.append(said), on_coverage=lambda *c: self.covered.append(c)
        )

    def train(self, steps=10, *, replays=True, waits=True):
        for _ in range(steps):
            self.step += 1
            self.player.stop_recording_inputs()
            if replays and self.player.is_due(self.step):
                self.player.on_step_boundary(self.step, [self.model], ((self.data,), {}))
            self.model(self.data).sum().backward()
            self.model.zero_grad()
            if waits:
                torch.cuda.synchronize()
        return self

    def of_part(self):
        return [said for said in self.said if said["what"].startswith("3 ")]

    def assert_left_out(self, why):
        assert not self.of_part() and all(said["steady"] for said in self.said), self.said
        assert why in self.covered[-1][2] and self.covered[-1][0] < self.covered[0][0], self.covered
        assert any(said["digest"] for said in self.said)


class Calls(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def with_fault(kernel, calls):
    """Make these calls of a kernel wrong in one bit, below all code of the program. Return the list of calls."""
    library, made = torch.library.Library("aten", "IMPL"), []

    def wrong(x):
        made.append(library)
        result = x + 0
        if len(made) in calls:
            result.view(torch.int32).view(-1)[:1].bitwise_xor_(torch.ones(1, dtype=torch.int32, device="cuda"))
        return result

    library.impl(kernel, wrong, "CUDA")
    return made


def equal_ranks_agree_and_a_wrong_bit_shows():
    def part():
        return nn.Sequential(nn.BatchNorm1d(16), nn.Dropout(0.5), nn.Tanh())

    one, other = Rank(part).train(), Rank(part).train()
    assert one.said == other.said and all(said["digest"] and said["steady"] for said in one.said), one.covered
    assert [told[:2] for told in one.covered] == [(6, 6)] and one.player.take_device_s() > 0
    with_fault("tanh", ())
    right = Rank(nn.Tanh).train().said
    with_fault("tanh", range(1000))
    wrong = Rank(nn.Tanh).train().said
    assert {a["what"][:1] for a, b in zip(right, wrong, strict=True) if a != b} == {"3"}
    assert [said["what"] for said in right] == [said["what"] for said in wrong]


def every_element_counts_in_a_digest():
    for dtype, size in ((torch.bfloat16, 23), (torch.float32, 1), (torch.int64, 9), (torch.bool, 5)):
        tensors = [torch.zeros(size, dtype=dtype), *torch.eye(size).to(dtype)]
        assert len({str(AsyncDigest([each.cuda(), None])) for each in tensors}) == size + 1
    assert str(AsyncDigest([torch.zeros(0, device="cuda"), torch.ones((), device="cuda")]))


def the_host_never_waits():
    rank = Rank(lambda: nn.BatchNorm1d(16)).train(2)
    gate, told = fakecuda.hang(), len(rank.said)
    rank.train(2, waits=False)
    assert len(rank.said) <= told + 1
    gate.set()
    steps = [said["step"] for said in rank.train(6).said]
    assert steps == list(range(2, rank.step)) and fakecuda.host_syncs("lmres/") == 0, (steps, fakecuda.syncs)
    Rank(lambda: Calls(lambda x: x / x.max().item())).train().assert_left_out("wait")
    Rank(lambda: Calls(lambda x: x[x > -9])).train().assert_left_out("wait")
    assert fakecuda.host_syncs("lmres/") == 0, fakecuda.syncs


def the_peak_stays():
    def peak(rank, **how):
        torch.cuda.reset_peak_memory_stats()
        rank.train(**how)
        return fakecuda.stats["peak"]

    # A sum has a gradient of one element. A replay needs a whole one, so that the last layer does not fit.
    for batch, fits in ((8, True), (1, False)):
        rank = Rank(lambda: nn.Linear(16, 4096), shape=(batch, 64, 16), hidden=16)
        own = peak(rank, replays=False)
        assert peak(rank) <= 1.02 * own
        if fits:
            assert " of 1x64x16 " in rank.of_part()[0]["what"], (rank.said, rank.covered)
        else:
            rank.assert_left_out("memory")
        del rank


def a_part_that_needs_a_whole_batch_waits_for_memory():
    rank = Rank(lambda: nn.BatchNorm1d(16))
    with mock.patch.object(kernels.MemoryHeadroom, "available_bytes", return_value=4096):
        rank.train()
    assert any("single sample" in reason for _, _, reason in rank.covered), rank.covered
    assert rank.train().of_part(), rank.covered


def stand_ins_agree_and_keep_the_rules():
    """A compiled layer is computed with generated parameters, which count towards the peak."""

    def compiled(width):
        layer = nn.Linear(16, width)
        layer.compile(backend="eager")
        return layer

    one, other = (Rank(lambda: compiled(16)) for _ in range(2))
    nn.init.zeros_(other.model[3].weight)
    assert one.train().of_part() == other.train().of_part(), (one.said, other.said)
    assert one.of_part() and all(said["is_generated"] and said["digest"] for said in one.of_part()), one.covered
    assert fakecuda.host_syncs("lmres/") == 0, fakecuda.syncs
    del one, other
    rank = Rank(lambda: compiled(4096), hidden=16)
    rank.train(1, replays=False)
    torch.cuda.reset_peak_memory_stats()
    rank.train(replays=False)
    own = fakecuda.stats["peak"]
    rank.train().assert_left_out("memory")
    assert fakecuda.stats["peak"] <= 1.02 * own


class Atomics(torch.autograd.Function):
    """Like a kernel of an extension, whose order of additions is the same in most runs."""

    @staticmethod
    def forward(context, x):
        return x * 1

    @staticmethod
    def backward(context, gradient):
        return gradient * 1


def kernels_that_need_not_repeat_are_not_compared():
    Rank(lambda: Calls(lambda x: Atomics.apply(x + 1))).train().assert_left_out("Atomics")
    library = torch.library.Library("extension", "DEF")
    library.define("tuned(Tensor x) -> Tensor")
    library.impl("tuned", lambda x: x * 1, "CUDA")
    Rank(lambda: Calls(lambda x: x + torch.ops.extension.tuned(x.detach()))).train().assert_left_out("extension.tuned")
    put = Calls(lambda x: x + torch.zeros(1).put_(torch.zeros(1, dtype=torch.int64), torch.ones(1))[0])
    Rank(lambda: put).train().assert_left_out("put_ has no deterministic kernel")
    assert Rank(lambda: nn.Conv1d(8, 2, 3)).train().of_part()
    torch.backends.cudnn.benchmark = torch.backends.cudnn.deterministic = True
    Rank(lambda: nn.Conv1d(8, 2, 3)).train().assert_left_out("cudnn.benchmark")


def a_part_that_does_not_repeat_is_not_compared():
    with_fault("tanh", range(0, 1000, 3))
    Rank(nn.Tanh).train().assert_left_out("different results")


def a_single_wrong_result_is_reported_and_accuses_no_rank():
    calls = set()
    made = with_fault("tanh", calls)
    rank = Rank(nn.Tanh).train(6)
    calls.add(len(made) + 1)  # step 7 is the part's turn
    steady = [(said["step"], said["steady"]) for said in rank.train(8).of_part()]
    assert steady == [(5, True), (7, False), (11, True)] and len(rank.covered) == 1, (steady, rank.covered)


def the_backward_of_fused_attention_does_not_run():
    library, counter = torch.library.Library("aten", "IMPL"), itertools.count()

    def backward(incoming, *args, **kwargs):
        return tuple(incoming + next(counter) for _ in range(3))

    def gradient():
        x = torch.ones(1, 2, 4, 8, requires_grad=True)
        return torch.autograd.grad(functional.scaled_dot_product_attention(x, x * 2, x * 3).square().sum(), x)[0]

    library.impl("_scaled_dot_product_flash_attention_for_cpu_backward", backward, "CPU")
    assert not torch.equal(gradient(), gradient())
    with kernels.require_comparable_kernels():
        assert torch.equal(gradient(), gradient())


def other_threads_do_not_notice():
    done = []

    def prepare_batch():
        done.append(torch.zeros(1).put_(torch.zeros(1, dtype=torch.int64), torch.ones(1)))
        warnings.warn("of the program", stacklevel=1)

    shown = []
    warnings.showwarning = lambda message, *_: shown.append(str(message))
    with kernels.require_comparable_kernels():
        thread = threading.Thread(target=prepare_batch)
        thread.start()
        thread.join(60)
    assert done and shown == ["of the program"] and not torch.are_deterministic_algorithms_enabled(), shown


if __name__ == "__main__":
    globals()[sys.argv[1]]()
