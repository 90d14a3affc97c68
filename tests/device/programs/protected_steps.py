"""``protected_steps.py ddp|fsdp|hsdp HABIT``: train without protection and then with it, and print the figures of both.

The batches vary in length, and the host runs several steps ahead of the device from time to time. HABIT says when the
gradients are reset: ``none`` and ``zero`` after the step, ``late`` after the next forward. The program also holds a
tensor that a side stream writes late, and a list of tensors that becomes one bundle.
The batches are hashed in each step. The vault checks that it gets their values.
"""

import gc
import json
import mmap
import os
import sys
import threading
from types import SimpleNamespace

import fakecuda
import torch
import torch.distributed as dist
from torch import nn
from train import parallel

from lmres.adapters.bootstrap.assemble import build
from lmres.adapters.variables import nodes
from lmres.adapters.variables.tensors import MIN_BUNDLE_TENSORS, TensorNodeData
from lmres.autoresume.snapshots.captured import SnapshotReader
from lmres.gemini.protocol.coordinator import GroupSchedule
from lmres.gemini.protocol.messages import CaptureMissed, SnapshotSafe
from lmres.link.settings import ResumeSettings

WIDTH, BUFFERS, STEPS, SETTLED, BOUND_S = 192, 4, 17, 6, 30
AHEAD = range(8, 15)
"""The device does none of these steps until the host has queued them all."""


class Vault:
    """Grants its buffers in turn, as a vault does, and remembers the sealed steps."""

    step_hashes = memoryview(mmap.mmap(-1, 1 << 20))
    pid = os.getppid()
    snapshot_timeout_s = 0.0
    safe = SnapshotSafe()
    agreed_steps = GroupSchedule()
    buffer_views = property(lambda _: tuple(NOTES.memories))

    def reserve(self, *, shared_bytes, own_bytes, layout):
        NOTES.memories = [memoryview(mmap.mmap(-1, size)) for size in (shared_bytes, own_bytes) * BUFFERS]

    def poll_grant(self, step=None):
        if not NOTES.memories:
            return None
        shared, own = NOTES.memories[len(NOTES.sealed) % BUFFERS * 2 :][:2]
        return SimpleNamespace(shared=shared, own=own, stores_shared=True, wants_checksum=True)

    def seal(self, grant, snapshot):
        step, own_length, shared_length = snapshot.step, snapshot.own_length, snapshot.shared_length
        NOTES.sealed.append(step)
        captured = SnapshotReader(
            SimpleNamespace(
                step=step, own=grant.own[:own_length], shared=grant.shared[:shared_length], await_remainder=None
            )
        )
        NOTES.has_gradients |= any(name.startswith("grad.") for name in captured.loaded.tensors)
        tensors, found = captured.tensors()[0], dict(nodes.reachable_nodes(captured.graph, [0]))
        for variable in NOTES.variables:
            ((name, _),) = [TensorNodeData(*node.data).where for path, node in found.items() if path.endswith(variable)]
            if not tensors[name].eq(step).all():
                NOTES.problems.append(f"step {step} has other values in {variable}")

    def discard(self, grant):
        NOTES.problems.append("a capture was discarded")

    def has_grant(self):
        return True

    def report(self, message):
        """Name the extra step that is asked for, as the coordinator does."""
        assert isinstance(message, CaptureMissed), message
        self.agreed_steps = GroupSchedule(extra_step=message.extra_step)

    def report_intervals(self, **_):
        pass


NOTES = SimpleNamespace(memories=[], sealed=[], problems=[], has_gradients=False, variables=())


def protect(interval_steps=1):
    def ignore(*_):
        pass

    report = SimpleNamespace(
        report_snapshot=ignore,
        report_protection_on=ignore,
        report_protection_off=NOTES.problems.append,
        requested_pause_step=lambda: 0,
        mark_progress=ignore,
        report_note=ignore,
    )
    report.report_cannot_seek = report.report_and_exit = NOTES.problems.append
    report.report_comparison_status = lambda reason, armed: NOTES.problems.append(reason)
    report.send = ignore
    settings = ResumeSettings(
        vault="",
        run_id="",
        generation=1,
        resume="auto",
        resume_step=0,
        interval_steps=interval_steps,
        overhead_budget=0.01,
        topology="",
        replay_every=0,
        on_nonfinite="retry",
        on_spike="skip",
    )
    attachment = build(settings, Vault(), None, report, ignore, on_failure=NOTES.problems.append)
    attachment.training_end.has_vault = False  # this one cannot wait for a last step
    return attachment


def train(kind, habit, settle):
    torch.manual_seed(0)
    model = parallel(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.1), nn.Linear(WIDTH, WIDTH)).cuda(), kind)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    data = torch.randn(16, WIDTH).cuda()
    side, prefetched = torch.cuda.Stream(), torch.zeros(4, device="cuda")
    history = [torch.zeros(1024, device="cuda") for _ in range(2 * MIN_BUNDLE_TENSORS)]
    figures = {}
    torch.cuda.reset_peak_memory_stats()
    for step in range(1, STEPS + 1):
        if step == AHEAD[0]:
            gate = fakecuda.hang()
            bound = threading.Timer(BOUND_S, gate.set)  # a host that waits fails the test by its count of syncs
            bound.start()
        loss = model(data[: 5 + step % 5] * step).square().mean()
        if step == 1:  # protection has looked at the set-up's tensors once, when the loop began
            figures["syncs"] = -fakecuda.host_syncs()
        if habit == "late":
            optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if habit != "late":
            optimizer.zero_grad(set_to_none=habit == "none")
        torch._foreach_add_(history, 1)
        side.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(side):
            fakecuda.busy(0.01)
            prefetched.fill_(step)
        if step == AHEAD[-1]:
            gate.set()
            bound.cancel()
        if step not in AHEAD[:-1]:
            torch.cuda.current_stream().synchronize()
            settle()
        if step == SETTLED:
            figures["registrations"] = -fakecuda.stats["registered"]
    figures["syncs"] += fakecuda.host_syncs()
    figures["registrations"] += fakecuda.stats["registered"] + fakecuda.stats["unregistered"]
    side.synchronize()  # or its last write would hit whatever gets the memory of ``prefetched`` next
    return figures | {"peak": torch.cuda.max_memory_allocated(), "loss": loss.item()}


def main(kind, habit):
    NOTES.variables = ("prefetched", "history[0]")  # their values must be the number of the step
    dist.init_process_group("nccl")
    plain = train(kind, habit, lambda: None)
    gc.collect()
    copier = protect().checkpointer._destination.copier
    protected = train(kind, habit, copier._wait_for_threads)
    notes = {"sealed": NOTES.sealed, "problems": NOTES.problems, "has_gradients": NOTES.has_gradients}
    print(
        json.dumps(
            {
                "plain": plain,
                **protected,
                **notes,
                "who": repr(fakecuda.syncs),
                "registered": fakecuda.stats["registered"],
            }
        ),
        flush=True,
    )
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
