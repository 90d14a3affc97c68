"""``observed.py REPORT [cpython]``: train with DDP, and after some steps write down all that could betray lmres."""

import copy
import importlib
import io
import json
import os
import pickle
import sys
import unittest
from pathlib import Path

import torch
import torch.distributed as dist
from ordinary_uses import USES
from torch import nn

CPYTHON = ("os", "io", "itertools", "tempfile", "shutil", "importlib")


class Net(nn.Sequential):
    def forward(self, x):
        for layer in self:
            x = layer(x)
        return x


def origin(thing):
    """Return where a function or a class comes from, and its identity."""
    thing = thing.__func__ if type(thing) in (staticmethod, classmethod) else thing
    if type(thing) is type(origin):
        return f"{thing.__code__.co_filename}:{thing.__code__.co_firstlineno}", id(thing)
    return f"{thing.__module__}.{thing.__qualname__}" if issubclass(type(thing), type) else str(type(thing)), id(thing)


def attributes():
    """Return the origin of each function of the loaded modules and of their classes."""
    found = {}
    for name, module in list(sys.modules.items()):
        for key, value in list(vars(module).items()) if type(module) is type(sys) and name[:2] != "__" else ():
            found |= {f"{name}.{key}": origin(value)} if callable(value) else {}
            for inner, each in vars(value).items() if issubclass(type(value), type) else ():
                found |= {f"{name}.{key}.{inner}": origin(each)} if callable(each) else {}
    return found


def tried(use):
    try:
        return repr(use())
    except Exception as error:
        return f"fails: {error!r}"


def cpython(name):
    suite = unittest.defaultTestLoader.loadTestsFromModule(importlib.import_module(f"test.test_{name}"))
    result = unittest.TextTestRunner(io.StringIO()).run(suite)
    return [result.testsRun, sorted(str(test) for test, _ in (*result.failures, *result.errors))]


def train(model, optimizer, loader, schedule):
    for (x,) in loader:
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()


def traced(work):
    """Return the lines of this file that a debugger sees meanwhile, and those that coverage does."""
    import bdb

    import coverage

    lines = []

    class Debugger(bdb.Bdb):
        def user_line(self, frame):
            if frame.f_code is train.__code__:
                lines.append(frame.f_lineno)
            self.set_step()

        def stop_here(self, frame):
            return frame.f_code is train.__code__

    Debugger().runcall(work)
    measured = coverage.Coverage(data_file=None, include=[__file__], branch=True)
    measured.start()
    work()
    measured.stop()
    return lines, sorted(measured.get_data().arcs(__file__))


def compiled(net, work):
    from torch._dynamo.testing import CompileCounter
    from torch._dynamo.utils import counters

    backend = CompileCounter()
    net.compile(backend=backend, fullgraph=True)
    work()
    net._compiled_call_impl = None
    return backend.frame_count, backend.op_count, dict(counters["graph_break"])


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    net = Net(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
    model = nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.AdamW(model.parameters())
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    rows = torch.randn(12, 4)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(rows), 2)

    def work():
        train(model, optimizer, loader, schedule)

    work()
    report = {"attributes": attributes(), "finders": [type(each).__module__ for each in sys.meta_path]}
    functions = (torch.save, torch.load, torch.autograd.grad, dist.new_group, dist.destroy_process_group, os.remove)
    uses = USES | {
        "pickle functions": lambda: [pickle.loads(pickle.dumps(each)) is each for each in functions],
        "pickle": lambda: pickle.loads(pickle.dumps(net))(rows).sum(),
        "deepcopy": lambda: copy.deepcopy(model).module(rows).sum(),
        "script": lambda: torch.jit.script(net)(rows).sum(),
        "export": lambda: torch.export.export(net, (rows,)).module()(rows).sum(),
        "trace": lambda: traced(work),
        "compile": lambda: compiled(net, work),
    }
    report["uses"] = {}
    for name, use in uses.items():
        report["uses"][name] = tried(use)
    with torch.profiler.profile() as profile:
        work()
    report["profiled"] = sorted({each.name for each in profile.events() if each.name.startswith("lmres")})
    if "cpython" in sys.argv:
        os.chdir(Path(sys.argv[1]).parent)
        report["uses"] |= {name: cpython(name) for name in CPYTHON}
    Path(sys.argv[1]).write_text(json.dumps(report))
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
