"""What the programs here share: a small model, data, and the digest that ends a run. Nothing of lmres."""

import hashlib
import os
import sys
import time

import torch
from torch import nn
from torch.utils import _pytree as pytree
from torch.utils.data import Dataset

FEATURES, CLASSES = 16, 4


class Rows(Dataset):
    """Rows with noise from the process's own generator, as augmentation has it."""

    def __init__(self, count=64):
        made = torch.Generator().manual_seed(7)
        self.x = torch.randn(count, FEATURES, generator=made)
        self.y = torch.randint(CLASSES, (count,), generator=made)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + 0.01 * torch.randn(FEATURES), self.y[index]


def net(width=32, dropout=0.2):
    return nn.Sequential(
        nn.Linear(FEATURES, width),
        nn.BatchNorm1d(width),
        nn.ReLU(),
        nn.Dropout(dropout),
        nn.Linear(width, CLASSES),
    )


def pace(step):
    """One line a step, and time enough to be hit. After step HOLD_AT the first workers wait to be killed, and after
    step HOLD_AGAIN_AT the second ones. After step CRAWL_AT the first workers take a second for each step: for tests
    whose fault needs further steps."""
    # In one write: without buffering, ``print`` writes the line's end later, perhaps after the line of another rank.
    sys.stdout.write(f"rank {os.environ['RANK']} step {step}\n")
    sys.stdout.flush()
    time.sleep(float(os.environ.get("STEP_S", "0")))
    if "CRAWL_AT" in os.environ and step > int(os.environ["CRAWL_AT"]) and os.environ["LMRES_GENERATION"] == "1":
        time.sleep(1)
    for start, name in (("1", "HOLD_AT"), ("2", "HOLD_AGAIN_AT")):
        if str(step) == os.environ.get(name) and os.environ["LMRES_GENERATION"] == start:
            time.sleep(3600)


def plant_wrong_kernel(step):
    """From step WRONG_AT on, matrix products are slightly wrong on the node WRONG_NODE, below all Python code."""
    is_due = "WRONG_AT" in os.environ and step >= int(os.environ["WRONG_AT"])
    if is_due and os.environ.get("LMRES_NODE_ID") == os.environ["WRONG_NODE"] and not hasattr(torch, "wrong_kernels"):
        torch.wrong_kernels = torch.library.Library("aten", "IMPL")  # a property of the machine, not program state
        torch.wrong_kernels.impl("mm", lambda a, b: torch.bmm(a[None], b[None])[0] * (1 + 2**-6), "CPU")
        torch.wrong_kernels.impl("mm.out", lambda a, b, *, out: out.copy_(torch.mm(a, b)), "CPU")


def bits(tensor):
    """The bytes of a tensor, also of a type that NumPy does not have. Of a sharded one, those of this rank."""
    tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


def _digest(tensors):
    if "FAKECUDA_PORTED" in os.environ:  # a hash could not be compared within the device's noise
        from fakecuda.sketch import sketch

        return sketch(tensors)
    digest = hashlib.sha256()
    for tensor in tensors:
        digest.update(bits(tensor))
    return digest.hexdigest()[:16]


def finish(model, optimizer, *more):
    """The digest of parameters, buffers, optimizer state and whatever else counts, in the last line."""
    tensors = [*model.parameters(), *model.buffers()]
    for group in optimizer.param_groups:
        for parameter in group["params"]:  # with mixed precision these are others than the model's
            tensors.append(parameter)
            for _key, value in sorted(optimizer.state.get(parameter, {}).items()):
                if torch.is_tensor(value):
                    tensors.append(value)
    text = " ".join(repr(value) for value in more)
    line = f"FINAL rank {os.environ['RANK']} {_digest(tensors)} {text}"
    folder = os.environ.get("FINAL_DIR")
    if folder:
        with open(os.path.join(folder, f"final-{os.environ['RANK']}"), "w") as file:
            file.write(line)
    sys.stdout.write(line + "\n")
    sys.stdout.flush()


def written(folder):
    """What lies in a folder: names, the tensors of checkpoints, and the rows of tables."""
    found = []
    for place, _, names in os.walk(folder):
        for name in names:
            path = os.path.join(place, name)
            parts = []
            if name.endswith(".csv"):
                with open(path, "rb") as file:
                    parts = file.readlines()
            elif name.endswith((".pt", ".ckpt", ".bin")):
                leaves = pytree.tree_leaves(torch.load(path, weights_only=False))
                parts = [bits(leaf) for leaf in leaves if torch.is_tensor(leaf)]
            elif name.endswith(".safetensors"):
                with open(path, "rb") as file:
                    parts = [file.read()]
            found.append((os.path.relpath(path, folder), len(parts), hashlib.sha256(b"".join(parts)).hexdigest()[:8]))
    return sorted(found)
