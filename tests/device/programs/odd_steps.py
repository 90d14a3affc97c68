"""``odd_steps.py CASE``: protected steps of a program that fails or grows. Runs the function of that name."""

import sys
import threading

import fakecuda
import torch
from protected_steps import NOTES, WIDTH, protect
from torch import nn

from lmres.adapters.snapshots import checkpointer, vault
from lmres.gemini.protocol import interval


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
        attachment.checkpointer._destination.copier._wait_for_threads()
    return model


def fail_during_a_capture(attachment):
    """Begin a capture whose stream waits for the gate that is returned."""
    gates = []

    def sizes():
        yield from [4] * 6
        with torch.cuda.stream(attachment.checkpointer._destination.copier._stream_for(torch.device("cuda", 0))):
            gates.append(fakecuda.hang())
        yield 0

    model = train(attachment, sizes())
    assert 6 not in NOTES.sealed
    return model, gates[0]


def a_failed_program_finishes_its_capture():
    checkpointer.FLUSH_TIMEOUT_S = 60
    attachment = protect()
    _model, gate = fail_during_a_capture(attachment)
    threading.Timer(0.2, gate.set).start()
    attachment.on_crash()
    assert NOTES.sealed[-1] == 6 and not NOTES.problems, NOTES


def a_failed_program_does_not_wait_for_a_device_that_hangs():
    checkpointer.FLUSH_TIMEOUT_S = 0.05
    attachment = protect()
    _model, gate = fail_during_a_capture(attachment)
    attachment.on_crash()
    gate.set()
    assert NOTES.sealed[-1] == 5 and not NOTES.problems, NOTES


def growing_batches_leave_the_shared_part_as_it_is():
    attachment = protect()
    train(attachment, [4**power for power in range(3, 7) for _ in range(3)] + [12_000] * 3)
    assert attachment.checkpointer._destination._reservation.requests > vault.DOUBLE_AFTER_REQUESTS
    assert len(NOTES.memories[0]) < 1.1 * WIDTH * WIDTH * 4


def sealed_within_their_steps(device, optimizers):
    """Return the steps whose snapshots are sealed before the next optimizer step. The copies end before each forward.

    ``optimizers``: how many there are, and how many of them step together."""
    copier, early = protect().checkpointer._destination.copier, []
    (count, together), late = optimizers, 0
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(count))).to(device)
    made = [torch.optim.SGD(layer.parameters(), lr=0.1) for layer in model]
    for _ in range(8):
        for at in range(0, count, together):
            let_copies_end(copier)
            model(torch.ones(2, 4, device=device)).sum().backward()
            early += NOTES.sealed[late:]
            for optimizer in made[at : at + together]:
                optimizer.step()
            model.zero_grad()
            late = len(NOTES.sealed)
    return early


def let_copies_end(copier):
    copier._wait_for_threads()
    torch.cuda.synchronize()


def not_sealed_before_the_step_on_the_host():
    assert sealed_within_their_steps("cpu", (1, 1)) == [] != NOTES.sealed


def sealed_before_the_step_with_two_optimizers_on_the_device():
    """The first snapshot is checked until the step. If that is slow, it is sealed in the next one."""
    early = sealed_within_their_steps("cuda", (2, 2))
    assert [step for step in early if step != NOTES.sealed[0]] == NOTES.sealed[1:] != [], (early, NOTES)


def not_sealed_while_a_backward_may_reach_behind_it():
    assert sealed_within_their_steps("cuda", (2, 1)) == [] != NOTES.sealed


def a_wrong_snapshot_is_never_sealed_and_soon_replaced():
    """Step 200 lacks gradients that the program keeps for once. Step 300 is torn."""
    interval.PROPAGATION_DELAY_S = 1e-9
    copier, gate = protect(interval_steps=100).checkpointer._destination.copier, threading.Event()
    model = nn.Linear(4, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(310):
        if step == 300:
            torch._foreach_add_([each.detach() for each in model.parameters()], 1)
            gate.set()
        let_copies_end(copier)
        if step != 200:
            optimizer.zero_grad()
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        if step == 299:
            copier.executor.submit(gate.wait, 60)
    assert NOTES.problems == ["a capture was discarded"] * 2, NOTES
    assert [step // 10 for step in NOTES.sealed] == [10, 20, 30] and not {200, 300} & set(NOTES.sealed), NOTES


if __name__ == "__main__":
    globals()[sys.argv[1]]()
