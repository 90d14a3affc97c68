"""Python environments for the tests of wrappers."""

from __future__ import annotations

import site
import sys
import venv
from pathlib import Path

import msgspec

from tests.support.repository import ROOT

PTH = ROOT / "lmres/adapters/bootstrap/lmres.pth"


def make_python(folder: Path, *, has_lmres: bool = True, has_packages: bool = False) -> str:
    """Return a new interpreter. ``has_lmres``: with lmres and its ``.pth`` file, as an installation leaves them.
    ``has_packages``: with the packages of this interpreter, else with a ``torch`` that imports in no time."""
    venv.create(folder, symlinks=True)
    packages = folder / "lib" / "python{}.{}".format(*sys.version_info) / "site-packages"
    if has_lmres:
        (packages / "checkout.pth").write_text(f"{ROOT}\n")
        (packages / PTH.name).write_text(PTH.read_text())
    if has_packages:
        (packages / "first.pth").write_text(
            "".join(f"import site; site.addsitedir({p!r})\n" for p in site.getsitepackages())
        )
    else:
        (packages / "msgspec").symlink_to(Path(msgspec.__file__).parent)
        for name, text in SMALL_TORCH.items():
            (packages / "torch" / name).parent.mkdir(parents=True, exist_ok=True)
            (packages / "torch" / name).write_text(text)
    return str(folder / "bin" / "python")


SMALL_TORCH = {
    "__init__.py": "from torch import nn\n",
    "nn/__init__.py": "class Module:\n    def __call__(self): pass\n",
    "cuda/__init__.py": "def _lazy_call(call): pass\n",
    "cuda/graphs.py": "",
    "distributed/__init__.py": "def is_available(): return False\n",
    "nn/modules/module.py": "def register_module_parameter_registration_hook(hook): pass\n",
    "compiler.py": "def is_compiling(): return False\nis_dynamo_compiling = is_compiling\n",
    "optim/optimizer.py": (
        "class Optimizer:\n    profile_hook_step = staticmethod(lambda step: step)\n"
        "def step():\n    Optimizer.profile_hook_step(lambda optimizer: None)(None)\n"
    ),
}
"""What attaching uses of torch if no state is captured. The end-to-end tests use the real one."""
