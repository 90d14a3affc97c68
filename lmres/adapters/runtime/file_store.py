"""Gives each generation a separate rendezvous file for ``init_method="file://..."``.

Stopped workers leave their addresses in the file, and the next generation would try to connect to those stale
addresses.
"""

import contextlib
import posix
import sys
from collections.abc import Mapping

from lmres.adapters.interpose import patches, table


def install(environment: Mapping[str, str]) -> None:
    """Patch torch's file rendezvous to use this generation's file. Rank 0 deletes the files of earlier generations."""
    generation = int(environment.get("LMRES_GENERATION", "1"))
    module = sys.modules.get("torch.distributed.rendezvous")
    original = getattr(module, "FileStore", None)
    if generation == 1 or original is None:
        return

    def create(path: str, world_size: int) -> object:
        if environment.get("RANK") == "0":
            for old_generation in range(1, generation):
                with contextlib.suppress(OSError):  # torch itself reports an unwritable directory
                    # Bypass os.unlink, which is patched during setup to preserve recent files as the program's outputs.
                    posix.unlink(_generation_path(path, old_generation))
        return original(_generation_path(path, generation), world_size)

    patches.set_attribute(table.FILE_STORE, module, "FileStore", create)


def _generation_path(path: str, generation: int) -> str:
    return path if generation == 1 else f"{path}.{generation}"
