"""Capture a state with a bug planted in lmres: ``planted_capture.py BUG``. Prints the orders that spoil the copy.

The program's stream and the copy stream are both held while a step, a capture and the next step are queued. Then one
of them, or the host, runs as far as it can before the others may.
"""

import mmap
import os
import sys
import threading
import time
from dataclasses import replace
from functools import partial

import fakecuda
import torch
from torch import cuda, nn

from lmres.adapters.capture.collect import Collector
from lmres.adapters.capture.copy import Copier
from lmres.adapters.capture.copy_cuda import DeviceCopy
from lmres.adapters.capture.layout import plan_layout
from lmres.adapters.capture.state import TrainingState

WIDTH = 16
ORDERS = ("copy stream first", "program's stream first", "host first")


def drop_waits(*, of_program):
    wait_event = cuda.Stream.wait_event

    def perhaps(stream, event):
        if (stream == fakecuda.default) != of_program:
            wait_event(stream, event)

    cuda.Stream.wait_event = perhaps


def copy_from_clones(*, records):
    """Copy from clones that the program's stream makes, and free them when their copies are queued."""
    init, queue = DeviceCopy.__init__, DeviceCopy.enqueue

    def clone(self, stream, pinner, *, shared, **more):
        clones = [(replace(item, tensor=item.tensor.detach().clone()), view) for item, view in shared]
        init(self, stream, pinner, shared=clones, **more)

    def queue_and_free(self, stop_pacing):
        queue(self, stop_pacing)
        if not self._options.full_check:
            for each in self._sources if records else ():
                each.record_stream(self._stream)
            self._sources = []

    DeviceCopy.__init__, DeviceCopy.enqueue = clone, queue_and_free


def read_too_early():
    cuda.Event.synchronize = lambda _: None
    cuda.Event.elapsed_time = lambda *_: 0.0  # it would raise before the memory is read


def make_stream_at_once():
    init = Copier.__init__
    Copier.__init__ = lambda self: (init(self), cuda.Stream())[0]


BUGS = {
    "none": lambda: None,
    "copy_does_not_wait": partial(drop_waits, of_program=False),
    "step_does_not_wait": partial(drop_waits, of_program=True),
    "with_record_stream": partial(copy_from_clones, records=True),
    "no_record_stream": partial(copy_from_clones, records=False),
    "read_too_early": read_too_early,
    "init_before_fork": make_stream_at_once,
}


class Training:
    """Each step adds 1 to all weights."""

    def __init__(self, copier):
        self.copier, self.steps = copier, 0
        self.model = nn.Linear(WIDTH, WIDTH, bias=False, device="cuda")
        self.model.weight.detach().zero_()
        self.state = TrainingState(roots=(self.model,), optimizers=(torch.optim.SGD(self.model.parameters()),))
        self.memories = {name: memoryview(mmap.mmap(-1, 1 << 16)) for name in ("shared", "own")}

    def step(self):
        self.model.weight.detach().add_(1)
        self.steps += 1

    def capture_between_steps(self):
        self.step()
        snapshot = Collector().collect(self.state)
        self.layout, self.expected = plan_layout(snapshot), self.steps
        pending = self.copier.start(snapshot, self.layout, **self.memories)
        pending.join()
        self.activations = torch.full((WIDTH, WIDTH), -1.0, device="cuda")
        pending.before_step()
        self.step()
        return pending

    def is_copied(self):
        (offset,) = self.layout.shared_offsets
        weights = torch.frombuffer(self.memories["shared"], dtype=torch.float32, count=WIDTH**2, offset=offset)
        return bool((weights == self.expected).all())


def open_when_the_host_waits(gate, waits_before):
    while fakecuda.stats["host_waits"] == waits_before and not gate.is_set():
        time.sleep(0.002)
    gate.set()


def is_right(training, copy_stream, order):
    with cuda.stream(copy_stream):
        of_copies = fakecuda.hang()
    of_program = fakecuda.hang()
    pending = training.capture_between_steps()
    first, second = (of_copies, of_program) if order == "copy stream first" else (of_program, of_copies)
    first.set()
    fakecuda.settle()
    if order == "host first":
        waits = fakecuda.stats["host_waits"]
        threading.Thread(target=open_when_the_host_waits, args=(second, waits), daemon=True).start()
    else:
        second.set()
        fakecuda.settle()
    pending.finish()
    is_copied = training.is_copied()
    second.set()
    fakecuda.settle()
    return is_copied


def main(bug):
    BUGS[bug]()
    copier = Copier()
    if os.fork():  # as a worker is forked from a warm process
        sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
    training = Training(copier)
    first = training.capture_between_steps()  # it has further checks, and makes the copy stream
    fakecuda.settle()
    first.finish()
    copy_stream = copier._stream_for(torch.device("cuda", 0))
    for order in ORDERS:
        copier.blocking = False
        if not is_right(training, copy_stream, order):
            print(order)


if __name__ == "__main__":
    main(sys.argv[1])
