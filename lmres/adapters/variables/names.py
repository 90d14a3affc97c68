"""Decide whose objects are walked, and which classes and functions a stored state may name.

A state may come from a file or from another host. So nothing is imported for it, no constructor runs, and the only
functions that it can put into a variable are the program's own and those that compute with tensors.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.scopes import is_own_module

_OF_PYTHON = frozenset({"builtins", "collections", "types", "argparse", "dataclasses"})
_OF_TORCH = ("torch.nn", "torch.optim", "torch.utils.data", "torch.amp", "torch.ao", "torch.distributions")
_NOT_OF_TORCH = ("torch.nn.parallel", "torch.utils.data._utils", "torch.utils.data.datapipes")
LEFT_OUT = {
    *("lmres", "numpy", "scipy", "pandas", "pyarrow", "datasets", "h5py", "lmdb", "PIL", "cv2", "matplotlib"),
    *("tokenizers", "tiktoken", "sentencepiece", "regex", "jinja2", "yaml", "triton", "sympy", "typing_extensions"),
    *("tqdm", "rich", "loguru", "structlog", "absl", "colorama", "click", "typer", "hydra", "psutil", "pynvml"),
    *("tensorboard", "tensorboardX", "wandb", "mlflow", "clearml", "comet_ml", "neptune", "aim", "swanlab", "trackio"),
    *("fsspec", "s3fs", "gcsfs", "adlfs", "boto3", "botocore", "s3transfer", "aiobotocore", "google", "azure"),
    *("requests", "urllib3", "httpx", "httpcore", "aiohttp", "grpc", "zmq", "redis", "sqlalchemy", "huggingface_hub"),
    *("filelock", "ray", "submitit", "opentelemetry", "prometheus_client", "pycocotools", "_pytest", "coverage"),
}
"""Packages whose objects are not walked. They hold connections, files and threads of one process, or only report. An
adapter may add modules of its framework."""
_COMPUTING = ("torch.nn.functional", "torch.utils.data._utils.collate", "math")
_PLAIN_TYPES = {f"builtins:{each.__name__}": each for each in (int, float, bool, str, list, dict, set, tuple)}


@functools.cache
def is_walked(module: str) -> bool:
    """Return whether the objects of this module's classes are walked."""
    package = module.partition(".")[0]
    if is_own_module(module) and package not in LEFT_OUT:
        return True
    if package in sys.stdlib_module_names:
        return module in _OF_PYTHON
    if package == "torch":
        return module.startswith(_OF_TORCH) and not module.startswith(_NOT_OF_TORCH)
    parts = module.split(".")
    return LEFT_OUT.isdisjoint(".".join(parts[:count]) for count in range(1, len(parts) + 1))


def label_of(named: Any) -> str:
    """Return the name of a class or a function."""
    return f"{getattr(named, '__module__', '')}:{getattr(named, '__qualname__', '')}"


def find(label: str) -> Any:
    """Return the class or function of this name, if its module is imported and walked."""
    module, _, name = label.partition(":")
    found = sys.modules.get(module, MISSING) if is_walked(module) or module in _COMPUTING else MISSING
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part, MISSING)
    return found if label_of(found) == label else MISSING


def find_callable(label: str) -> Any:
    """Return what ``find`` does, if a state may put it where the program calls it."""
    module = label.partition(":")[0]
    return find(label) if is_own_module(module) or module in _COMPUTING else _PLAIN_TYPES.get(label, MISSING)
