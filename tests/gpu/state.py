"""A training state of a given size: captured beside the training, sealed by a real vault, and put back exactly.

Half of the steps are captured, in turn, so that what a capture costs is the difference between neighbours. A step is
made to last a little longer than the copy, as it does where a state of this size is trained.
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable
from typing import Any

import torch
import xxhash
from torch import nn

from lmres.adapters.capture import restore
from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.copy import Copier, CopyResult
from lmres.adapters.capture.layout import plan_layout, read
from lmres.adapters.capture.state import TrainingState
from lmres.adapters.capture.tensors import view_as_bits
from lmres.gemini.protocol.messages import Seal
from tests.contract.gemini.vault_kit import Node
from tests.contract.gemini.vault_kit import restore as assign_restored
from tests.gpu.part import Options, device_of, options, row, seconds
from tests.support.waiting import until

LAYERS = 24
STEPS = 12
BOUND_S = 120.0
LONGEST_STEP_S = 1.5


class Training:
    """AdamW over square layers: about ``gb`` of parameters and moments, and a count of steps for each on the device."""

    def __init__(self, gb: float, device: str) -> None:
        width = max(8, int(math.sqrt(gb * 1e9 / 3 / 4 / LAYERS)))
        torch.manual_seed(1)
        layers = (nn.Linear(width, width, device=device) for _ in range(LAYERS))
        self.model = nn.Sequential(*layers, nn.BatchNorm1d(width, device=device))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)
        self.data = torch.randn(4, width, device=device)
        self.state = TrainingState(roots=(self.model,), optimizers=(self.optimizer,))
        self.rounds = 1
        self.compute()
        self.step()

    def compute(self) -> None:
        for _ in range(self.rounds):
            self.model(self.data).square().mean().backward()

    def step(self) -> None:
        self.optimizer.step()
        self.optimizer.zero_grad()

    def sums(self) -> list[int]:
        """One number for the bits of each tensor."""
        held = [t for state in self.optimizer.state.values() for t in state.values()]
        return [int(view_as_bits(t.detach()).sum(dtype=torch.int64)) for t in [*self.model.parameters(), *held]]


def wait() -> None:
    if torch.cuda.is_available():
        torch.cuda.synchronize()


def longest_wait_ms(training: Training, is_over: Callable[[], bool]) -> float:
    """Launch a small kernel and read its result, again and again. Return the longest time that this has taken."""
    took, end_s = [], time.monotonic() + BOUND_S
    while not took or not is_over():
        assert time.monotonic() < end_s, f"the work beside the program has not ended within {BOUND_S:g} s"
        took.append(seconds(lambda: training.data.sum().item()))
        time.sleep(0.001)
    return 1000 * max(took)


class Capturing:
    """As a worker does it, with a vault of its own."""

    def __init__(self, given: Options, training: Training) -> None:
        self.training = training
        self.node = Node(given.folder, f"vault-{given.gb:g}-{given.has_one_connection:d}", memory_limit_fraction=0.95)
        self.node.assign(1, 0)
        self.worker = self.node.connect(0, 1)
        self.collector, self.copier = Collector(), Copier()
        self.layout: Any = None
        self.snapshot: Any = None
        self.look()
        self.worker.reserve(shared_bytes=self.layout.shared_bytes, own_bytes=self.layout.own_bytes + (1 << 16))
        self.grants = 0

    def look(self) -> None:
        self.snapshot = self.collector.collect(self.training.state)
        self.layout = plan_layout(self.snapshot)

    def prepare(self, *, waits: bool = True) -> None:
        """Get the next buffer, and begin to pin it. ``waits``: until it is pinned."""
        self.grant = until(self.worker.poll_grant, "memory of the vault", BOUND_S)
        self.copier.prepare_for(self.snapshot)
        self.copier.set_buffers(self.worker.buffer_views)
        if waits:
            self.copier._wait_for_threads()

    def begin(self) -> None:
        self.look()
        self.pending = self.copier.start(self.snapshot, self.layout, shared=self.grant.shared, own=self.grant.own)

    def end(self, step: int) -> CopyResult:
        """After the step, where the copy is over in any case."""
        copied = self.pending.finish()
        assert not copied.torn_reason, copied.torn_reason
        assert copied.finite and copied.all_finite
        lengths = {"shared_length": self.layout.shared_bytes, "own_length": self.layout.own_bytes}
        self.worker.seal(self.grant, Seal(step=step, topology="t", **lengths))
        return copied


def main() -> None:
    given = options()
    device = device_of(given)
    gb = fitting(given)
    training = Training(gb, device)
    capturing = Capturing(given, training)
    try:
        size = capturing.layout.total_bytes
        row("bytes of the state", size / 1e9, "GB")
        row("until the vault has memory", seconds(lambda: capturing.prepare(waits=False)), "s")
        pin(capturing)
        measure(capturing, size)
        put_back(capturing, size)
        pins = capturing.copier._pinner
        assert pins is None or not pins.failed_chunks, f"{pins.failed_chunks} pieces of memory can not be pinned"
    finally:
        capturing.worker.close()
        capturing.node.close()


def fitting(given: Options) -> float:
    """The size that was asked for, or as much as host and device have room for: two slots, and the gradients."""
    import psutil

    room = psutil.virtual_memory().available / 1e9 / 2.6
    if not given.cpu:
        room = min(room, torch.cuda.mem_get_info()[0] / 1e9 / 1.7)
    if room < given.gb:
        row(f"there is no room for {given.gb:g} GB; tried with", room, "GB")
    return min(room, given.gb)


def pin(capturing: Capturing) -> None:
    """Show how long the driver's lock holds up the program while a buffer is pinned."""
    if (pins := capturing.copier._pinner) is not None:
        began, pinned = time.perf_counter(), pins._executor.submit(int)
        row("the longest wait for a kernel while it is pinned", longest_wait_ms(capturing.training, pinned.done), "ms")
        row("until it is pinned", time.perf_counter() - began, "s")


def measure(capturing: Capturing, size: int) -> None:
    training = capturing.training
    capturing.begin()
    began = time.perf_counter()
    waited_ms = longest_wait_ms(training, lambda: capturing.pending.done)
    copy_s = time.perf_counter() - began
    capturing.end(1)
    row("a copy alone", size / 1e9 / copy_s, "GB/s")
    row("... and the longest wait for a kernel meanwhile", waited_ms, "ms")
    wait()
    once_s = seconds(lambda: (training.compute(), wait()))
    training.optimizer.zero_grad()
    training.rounds = max(1, round(min(LONGEST_STEP_S, 1.3 * copy_s) / once_s))
    took: dict[bool, list[float]] = {True: [], False: []}
    blocked = []
    for number in range(2, 2 * STEPS + 2):
        with_capture = number % 2 == 0
        if with_capture:
            capturing.prepare()
        wait()
        began = time.perf_counter()
        if with_capture:
            capturing.begin()
        training.compute()
        if with_capture:
            capturing.pending.before_step()
        training.step()
        wait()
        took[with_capture].append(time.perf_counter() - began)
        if with_capture:
            blocked.append(capturing.end(number).blocking_ms)
    first = 3  # these are compared with their source
    without, captured = (statistics.median(took[which][first:]) * 1000 for which in (False, True))
    row("a step without a capture", without, "ms")
    row("longer with one", captured - without, "ms")
    row("the program stood still for", statistics.median(blocked[first:]), "ms")
    row("... in the first three, which are checked", max(blocked[:first]), "ms")


def put_back(capturing: Capturing, size: int) -> None:
    """The last state, in a new generation, over a training that has gone on."""
    training, node, step = capturing.training, capturing.node, 2 * STEPS + 2
    capturing.prepare()
    capturing.begin()
    expected = training.sums()
    capturing.end(step)
    sealed = time.perf_counter()
    until(lambda: node.safe_step() == step, "the vault has digested it", BOUND_S)
    row("the vault's digests", size / 1e9 / (time.perf_counter() - sealed), "GB/s")
    copies = node.vault.freeze(1)
    newest = max(copies, key=lambda copy: copy.key)
    shared = capturing.grant.shared[: capturing.layout.shared_bytes]
    assert newest.shared.digest == xxhash.xxh3_128(shared).hexdigest(), "the vault's digest is another"
    for _ in range(2):
        training.compute()
        training.step()
    assert training.sums() != expected
    capturing.worker.close()
    assign_restored(node, 2, copies, (step, 1), (0,))
    worker = capturing.worker = node.connect(0, 2)
    found = worker.await_restore(BOUND_S)
    assert found is not None
    loaded = read(found.own, found.shared)
    wait()
    took_s = seconds(lambda: (restore.apply(training.state, loaded), wait()))
    row("put back", took_s, "s")
    row("... that is", size / 1e9 / took_s, "GB/s")
    assert training.sums() == expected, "what was put back is not what was captured"
    row("what was put back is bit for bit what was captured", "yes")


if __name__ == "__main__":
    main()
