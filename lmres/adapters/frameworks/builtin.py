"""Register the built-in framework adapters, and the custom adapter that the policy's ``adapter`` names.

A custom adapter is imported as soon as torch is, which may be in the middle of the program's imports. In a warm worker,
torch is loaded before the program starts, so the program's directory is temporarily added to ``sys.path``.

Without the custom adapter, lmres cannot know whether a snapshot is complete. If the adapter fails to load, no state is
captured or restored. The program keeps training, and after a failure it restarts as it would without lmres.
"""

import contextlib
import os
import pkgutil
import sys
from collections.abc import Iterator

from lmres.adapters.frameworks.accelerate import Accelerate
from lmres.adapters.frameworks.ddp import Ddp
from lmres.adapters.frameworks.deepspeed import DeepSpeed
from lmres.adapters.frameworks.fsdp1 import Fsdp1
from lmres.adapters.frameworks.fsdp2 import Fsdp2
from lmres.adapters.frameworks.lightning import Lightning
from lmres.adapters.frameworks.megatron import Megatron
from lmres.adapters.frameworks.torchtitan import TorchTitan
from lmres.adapters.frameworks.transformers import Transformers
from lmres.adapters.spi import registry
from lmres.adapters.spi.engine import Engine, Forwards
from lmres.adapters.spi.framework import Framework

FRAMEWORKS = (Lightning(), Accelerate(), DeepSpeed(), Megatron(), TorchTitan(), Transformers(), Ddp(), Fsdp1(), Fsdp2())


def register() -> None:
    """Add the built-in adapters to the registry. Call this before setting up capture or replay in a process."""
    registry.add(*FRAMEWORKS)


def add_user_adapter(name: str, engine: Engine, forwards: Forwards) -> None:
    """Install the adapter ``package.module:Class`` ahead of the built-in adapters. A failure ends protection."""
    try:
        with _program_dir_on_path():
            adapter_class = pkgutil.resolve_name(name)
        if not (isinstance(adapter_class, type) and issubclass(adapter_class, Framework)):
            raise TypeError("it is not a subclass of lmres.adapters.frameworks.interface.Framework")
        adapter = adapter_class()
        adapter.install(engine, forwards)
        registry.add(adapter)
    except (Exception, SystemExit) as error:
        engine.refuse(f"failed to load the adapter {name} named in the policy: {error!r}")


@contextlib.contextmanager
def _program_dir_on_path() -> Iterator[None]:
    """Temporarily add the program's directory to ``sys.path``, if Python is going to add it but has not yet."""
    program = sys.argv[0]
    if program == "-m":
        folder = os.getcwd()  # noqa: PTH109
    else:
        folder = os.path.dirname(os.path.realpath(program))  # noqa: PTH120

    has_started = hasattr(sys.modules["__main__"], "__file__")
    if has_started or getattr(sys.flags, "safe_path", False) or folder in sys.path:
        yield
        return
    sys.path.insert(0, folder)
    try:
        yield
    finally:
        sys.path.remove(folder)
