"""Run ``examples/own_trainer.py`` with these arguments, and end with a digest of its state and its best weights.

The steps are slow until the file ``stop`` appears in FINAL_DIR. The file ``RANK nan`` makes one loss NaN. Each worker
writes what lmres has done to its interpreter into ``seen-RANK``.
"""

import builtins
import importlib
import io
import json
import os
import runpy
import sys
import time
from pathlib import Path

if "FAKECUDA_SEED" in os.environ:
    import fakecuda  # noqa: F401
import torch
import torch.nn.functional as F
from common import finish
from torch import nn

EXAMPLES = Path(__file__).parents[4] / "examples"
FOLDER = Path(os.environ["FINAL_DIR"])
RANK = os.environ["RANK"]


def patched_functions():
    """Return the functions for files and imports whose code belongs to lmres."""
    found = []
    for owner in (builtins, io, os, os.path, Path, importlib):
        for name, value in vars(owner).items():
            code = getattr(value, "__code__", None)
            if "lmres" in Path(code.co_filename).parts[-4:] if code else "lmres" in type(value).__module__:
                found.append(f"{owner.__name__}.{name}")
    return found


def look():
    tools = [sys.monitoring.get_tool(number) for number in range(6)] if sys.version_info >= (3, 12) else []
    return {
        "traced": sys.gettrace() is not None or any(tools),
        "patched": patched_functions(),
        "layer": [name for name, module in sys.modules.items() if name.startswith("lmres.autoresume") and module],
    }


def cross_entropy(*arguments, right=F.cross_entropy):
    with open(FOLDER / f"seen-{RANK}", "a") as file:
        file.write(json.dumps(look()) + "\n")
    if "STEP_S" in os.environ and not (FOLDER / "stop").exists():
        time.sleep(float(os.environ["STEP_S"]))
    loss = right(*arguments)
    if loss.requires_grad and (FOLDER / f"{RANK} nan").exists():
        (FOLDER / f"{RANK} nan").unlink()
        return loss * float("nan")
    return loss


def instead_of_gru(gru, inputs):
    """The simulated device lacks the fused cell. This uses all weights of the layer too."""
    gates = F.linear(inputs, gru.weight_ih_l0 + gru.weight_hh_l0, gru.bias_ih_l0 + gru.bias_hh_l0)
    return sum(gates.tanh().chunk(3, -1)), None


if "FAKECUDA_SEED" in os.environ:
    nn.GRU.forward = instead_of_gru
F.cross_entropy = cross_entropy
sys.path.insert(0, str(EXAMPLES))
sys.argv += ["--out", os.environ.get("OUT", str(FOLDER / "out"))]
trainer = runpy.run_path(str(EXAMPLES / "own_trainer.py"))["main"]()
best = torch.load(trainer.arguments.out / "best.pt")
results = nn.Module()
for number, tensor in enumerate([*trainer.average.values.values(), *best.values()]):
    results.register_buffer(str(number), tensor)
finish(results, trainer.optimizer, trainer.device, trainer.progress)
