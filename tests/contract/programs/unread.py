"""Saves with ``torch.distributed.checkpoint`` at step 4, and loads that in its set-up. The argument says what else it
does there. ``READ`` in its output is the number of large tensors that it has read until its first step."""

import copy
import importlib.util
import os
import queue
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from common import bits, finish
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

case, WIDTH = sys.argv[1], 129  # shards of different sizes
if case != "small" and (unread := sys.modules.get("lmres.autoresume.resume.checkpoint_reads.deferred_reads")):
    unread.MIN_MEAN_BYTES = 0  # as for a model of a real size
dist.init_process_group("gloo")
PLACE = os.path.abspath("../r0/own") if case != "sharded" else os.environ["OWN"]


def build():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


def count(original):
    def load(*args, **kwargs):
        found = original(*args, **kwargs)
        os.environ["READ"] = str(int(os.environ["READ"]) + (torch.is_tensor(found) and found.numel() > 4 * WIDTH))
        return found

    return load


def state():
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments, "done": done, "table": table}


def extension():
    """Build a module whose function reads a tensor's memory as a kernel does."""
    source = """#include <Python.h>
    int aoti_torch_get_data_ptr(void *tensor, void **data);
    static PyObject *first(PyObject *module, PyObject *tensor) {
        void *inner = PyLong_AsVoidPtr(PyObject_GetAttrString(tensor, "_cdata")), *data;
        aoti_torch_get_data_ptr(&inner, &data);
        return PyFloat_FromDouble(*(float *)data);
    }
    static PyMethodDef functions[] = {{"first", first, METH_O}, {0}};
    static PyModuleDef module = {PyModuleDef_HEAD_INIT, "kernel", 0, -1, functions};
    PyMODINIT_FUNC PyInit_kernel(void) { return PyModule_Create(&module); }"""
    folders = [f"-I{sysconfig.get_path('include')}", f"-L{torch.__path__[0]}/lib"]
    with tempfile.TemporaryDirectory() as folder:
        command = ["gcc", "-shared", "-fPIC", "-xc", "-", *folders, "-ltorch_cpu", "-o", f"{folder}/kernel.so"]
        subprocess.run(command, input=source, text=True, check=True)
        return importlib.util.module_from_spec(importlib.util.spec_from_file_location("kernel", command[-1]))


class StagingPlanner(dcp.DefaultLoadPlanner):
    """Loads each tensor through one buffer, and relies on a commit right after each resolve."""

    def __init__(self):
        super().__init__()
        self.buffer = torch.empty(WIDTH * WIDTH)
        self.item = None

    def resolve_tensor(self, item):
        assert self.item is None
        self.item = item
        return self.buffer[: item.lengths.numel()].view(item.lengths)

    def commit_tensor(self, item, tensor):
        assert item is self.item
        self.item = None
        super().resolve_tensor(item).detach().copy_(tensor)


class ScalingPlanner(dcp.DefaultLoadPlanner):
    """Computes with one of the tensors that it loads."""

    def commit_tensor(self, item, tensor):
        if item.dest_index.fqn == "model.0.weight":
            print("SAW", digest(tensor.mul_(2)))


PLANNERS = {"staging": StagingPlanner, "scaling": ScalingPlanner}


def digest(tensor):
    return sum(bits(tensor.to_local() if hasattr(tensor, "to_local") else tensor))


os.environ["READ"], torch.load = "0", count(torch.load)
torch.manual_seed(1)
model = build()
if case == "sharded":
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
model[0].requires_grad_(case != "frozen")
optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=1e-2)
done, loads = 0, os.path.exists(f"{PLACE}/.metadata")
table = torch.zeros(WIDTH, WIDTH) if loads else torch.randn(WIDTH, WIDTH)  # only the checkpoint brings it back
if case == "uninitialized" and loads:  # as after ``to_empty``
    nn.init.constant_(model[2].weight, float("nan"))
found = state()
asked, answered, pool = queue.Queue(), queue.Queue(), ThreadPoolExecutor(1)
if case == "old_thread" and loads:
    threading.Thread(target=lambda: answered.put(digest(asked.get() * 2))).start()
elif case == "old_pool":
    pool.submit(int).result()
view = model[2].weight.detach().numpy() if case == "old_view" else None
if loads:
    place = shutil.copytree(PLACE, "../download", copy_function=shutil.copy) if case == "replaced" else PLACE
    if case == "pieces":  # into temporary tensors, whose pieces become the weights
        found["model"] = {name: torch.empty_like(tensor) for name, tensor in found["model"].items()}
    dcp.load(found, checkpoint_id=place, planner=PLANNERS.get(case, dcp.DefaultLoadPlanner)())
    if case == "pieces":
        found["model"] = {name: torch.cat(tensor.chunk(3)) for name, tensor in found["model"].items()}
        found["model"]["0.weight"] = torch.cat(found["model"]["0.weight"].chunk(2, 1), 1)
    set_state_dict(model, optimizer, model_state_dict=found["model"], optim_state_dict=found["optimizer"])
    done, weight = found["done"], model[2].weight
    if case in ("operator", "sharded", "pieces", "staging", "scaling"):
        print("SAW", digest(weight.detach() * 2))
    elif case == "many":
        moments = [each[name] for each in optimizer.state.values() for name in ("exp_avg", "exp_avg_sq")]
        print("SAW", [digest(each) for each in (weight, *moments)])
    elif case == "numpy":
        print("SAW", weight.detach().numpy().sum())
    elif case == "copy":
        print("SAW", digest(copy.deepcopy(model)[2].weight))
    elif case == "forward":
        with torch.no_grad():
            print("SAW", digest(model(torch.ones(WIDTH))))
    elif case == "compiled":
        graphs = []
        print(
            "SAW",
            digest(torch.compile(lambda x: x * 2, backend=lambda g, _: graphs.append(g) or g)(weight)),
            len(graphs),
        )
    elif case == "save":
        saver = threading.Thread(target=lambda: torch.save({"weight": weight}, "again.pt"))
        saver.start()
        saver.join()
        print("SAW", digest(torch.load("again.pt")["weight"]))
    elif case == "thread":
        threading.Thread(target=lambda: answered.put(digest(asked.get() * 2))).start()
    elif case == "old_pool":
        print("SAW", digest(pool.submit(torch.mul, weight, 2).result()))
    elif case == "old_view":
        print("SAW", view.sum())
    elif case == "extension":
        print("SAW", extension().first(weight))
    elif case == "ddp":
        print("SAW", digest(nn.parallel.DistributedDataParallel(model).module[2].weight))
    elif case == "replaced":  # as a download of the next checkpoint does
        shutil.copytree(f"{PLACE}.other", "../download", dirs_exist_ok=True)
    if case in ("thread", "old_thread"):
        asked.put(weight)
        print("SAW", answered.get())
    del weight
pool.shutdown()
asked = answered = pool = view = None
del found
for step in range(done + 1, 11):
    x = torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(step)) @ table
    model(x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    if loads:
        print("READ", os.environ["READ"])
    if step == 4:
        done = step
        dcp.save(state(), checkpoint_id=PLACE)
        if case == "replaced":
            dcp.save(state() | {"table": 2 * table}, checkpoint_id=f"{PLACE}.other")
local = nn.ParameterList([p.detach().to_local() if hasattr(p, "to_local") else p for p in model.parameters()])
finish(local, torch.optim.SGD([torch.zeros(1)]))
