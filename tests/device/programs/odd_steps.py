"""``odd_steps.py CASE``: protected steps of a program that fails or grows. Runs the function of that name."""

import sys
import threading

import fakecuda
import torch
from protected_steps import NOTES, WIDTH, protect
from torch import nn

from lmres.adapters.snapshots import checkpointer, writer


def train(attachment, sizes):
    """Make a step with a batch of each size. The size 0 ends the loop at its head. Return the model."""
    model = nn.Linear(WIDTH, WIDTH).cuda()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    for batch in (torch.ones(size, WIDTH, device="cuda") for size in sizes):
        if not len(batch):
            break
        model(batch).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        torch.cuda.synchronize()
        attachment.checkpointer._writer.copier._wait_for_threads()
    return model


def fail_during_a_capture(attachment):
    """Begin a capture whose stream waits for the gate that is returned."""
    gates = []

    def sizes():
        yield from [4] * 6
        with torch.cuda.stream(attachment.checkpointer._writer.copier._stream(torch.device("cuda", 0))):
            gates.append(fakecuda.hang())
        yield 0

    model = train(attachment, sizes())
    assert 6 not in NOTES.sealed
    return model, gates[0]


def a_failed_program_finishes_its_capture():
    checkpointer.SETTLE_S = 60
    attachment = protect()
    _model, gate = fail_during_a_capture(attachment)
    threading.Timer(0.2, gate.set).start()
    attachment.settle()
    assert NOTES.sealed[-1] == 6 and not NOTES.problems, NOTES


def a_failed_program_does_not_wait_for_a_device_that_hangs():
    checkpointer.SETTLE_S = 0.05
    attachment = protect()
    _model, gate = fail_during_a_capture(attachment)
    attachment.settle()
    gate.set()
    assert NOTES.sealed[-1] == 5 and not NOTES.problems, NOTES


def growing_batches_leave_the_shared_part_as_it_is():
    attachment = protect()
    train(attachment, [4**power for power in range(3, 7) for _ in range(3)] + [12_000] * 3)
    assert attachment.checkpointer._writer._reservation.requests > writer.GROWS_AFTER
    assert len(NOTES.memories[0]) < 1.1 * WIDTH * WIDTH * 4


if __name__ == "__main__":
    globals()[sys.argv[1]]()
