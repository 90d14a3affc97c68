"""Four bugs of CUDA programs: ``bugs.py CASE right|wrong``. Each case prints a sum, which is 256 if all is right.

A gate holds one stream until the other has done all that it can, so a wrong program always gives a wrong sum.
"""

import os
import sys

import fakecuda
import torch
from torch import cuda


def stream_wait(is_right):
    side, main, gate = cuda.Stream(), cuda.current_stream(), fakecuda.hang()
    x = torch.ones(256, device="cuda")
    if is_right:
        side.wait_stream(main)
    with cuda.stream(side):
        total = x.sum()
    fakecuda.settle()
    gate.set()
    cuda.synchronize()
    return total.item()


def record_stream(is_right):
    side, main, x = cuda.Stream(), cuda.current_stream(), torch.ones(256, device="cuda")
    side.wait_stream(main)
    with cuda.stream(side):
        gate = fakecuda.hang()
        total = x.sum()
    if is_right:
        x.record_stream(side)
    del x
    torch.zeros(256, device="cuda")
    fakecuda.settle()
    gate.set()
    side.synchronize()
    return total.item()


def pinned_too_early(is_right):
    gate = fakecuda.hang()
    arriving = torch.ones(256, device="cuda").to("cpu", non_blocking=True)
    if is_right:
        gate.set()
        cuda.synchronize()
    total = arriving.sum().item()
    gate.set()
    return total


def fork_after_init(is_right):
    if not is_right:
        cuda.init()
    if os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
    return torch.ones(256, device="cuda").sum().item()


if __name__ == "__main__":
    print(globals()[sys.argv[1]](sys.argv[2] == "right"))
