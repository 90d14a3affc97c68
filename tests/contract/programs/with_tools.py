"""``with_tools.py TOOL``: train under a debugger, a tracer or a profiler, and print what the tool has seen.

Each epoch sends one datagram to the port in ``METRICS_PORT``.
"""

import cProfile
import io
import os
import pdb
import pstats
import re
import socket
import sys
import tempfile
from pathlib import Path

import torch

TOOL = sys.argv[1]
sys.stdin = io.StringIO("p 'at', len(losses)\nnext\ncontinue\n" * 100)
seen = sys.modules.setdefault("seen by tools", type(sys)("seen by tools"))  # not part of the program's state
seen.calls = set()


class Model(torch.nn.Linear):
    def forward(self, x):
        if TOOL == "pdb in forward" and len(losses) in (0, 7):
            breakpoint()
        return super().forward(x)


def note(frame, event, argument):
    if event == "call" and frame.f_code.co_filename == __file__:
        seen.calls.add(frame.f_code.co_name)


def start():
    if TOOL == "tracer":
        sys.settrace(note)
    elif TOOL == "setprofile":
        sys.setprofile(note)
    elif TOOL == "coverage":
        import coverage

        seen.tool = coverage.Coverage(data_file=None, include=[__file__])
        seen.tool.start()
    elif TOOL == "cProfile":
        seen.tool = cProfile.Profile()
        seen.tool.enable()
    elif TOOL == "torch.profiler":
        seen.tool = torch.profiler.profile(with_stack=True)
        seen.tool.start()


def finish():
    """Return the functions of this file that the tool has seen."""
    if TOOL in ("tracer", "setprofile"):
        assert note in (sys.gettrace(), sys.getprofile())
        return seen.calls
    if TOOL == "coverage":
        seen.tool.stop()
        lines = seen.tool.get_data().lines(__file__)
        return {each.__name__ for each in (prepare, report, last) if each.__code__.co_firstlineno + 1 in lines}
    if TOOL == "cProfile":
        seen.tool.disable()
        return {name for file, _, name in pstats.Stats(seen.tool).stats if file == __file__}
    if TOOL == "torch.profiler":
        seen.tool.stop()
        trace = Path(tempfile.mkdtemp(dir=".."), "trace.json")
        seen.tool.export_chrome_trace(str(trace))  # ``events`` may fail on the names of modules imported meanwhile
        return set(re.findall(r"with_tools.py\(\d+\): (\w+)", trace.read_text(errors="replace")))
    return set()


def prepare():
    torch.manual_seed(0)


def report(epoch):
    with socket.socket(type=socket.SOCK_DGRAM) as metrics:
        metrics.sendto(b"%d" % epoch, ("127.0.0.1", int(os.environ["METRICS_PORT"])))


def last():
    return model.weight.tolist()


def train():
    for epoch in range(3):
        if TOOL == "pdb in epoch":
            pdb.set_trace()
        report(epoch)
        for _ in range(3):
            loss = model(torch.randn(2, 2)).square().sum()
            loss.backward()
            optimizer.step()
            if TOOL == "pdb after step":
                breakpoint()
            optimizer.zero_grad()
            losses.append(loss.item())


losses = []
if TOOL == "pdb in setup":
    breakpoint()
start()
prepare()
model = Model(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
train()
weights = last()
print("seen", sorted(finish() & {"prepare", "report", "last"}))
print("FINAL", weights, losses)
