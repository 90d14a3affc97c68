"""Give each generation its own file for ``init_method="file://..."``.

Workers that are stopped leave their addresses in that file, and their successors would connect to those.
"""

import contextlib
import posix
import sys
from collections.abc import Mapping

from lmres.adapters.interpose import patches, table


def install(environment: Mapping[str, str]) -> None:
    generation = int(environment.get("LMRES_GENERATION", "1"))
    module = sys.modules.get("torch.distributed.rendezvous")
    original = getattr(module, "FileStore", None)
    if generation == 1 or original is None:
        return

    def create(path: str, world_size: int) -> object:
        if environment.get("RANK") == "0":
            for old_generation in range(1, generation):
                with contextlib.suppress(OSError):  # torch reports a folder that cannot be written
                    # During the setup, os.unlink is patched to keep recent files, which it takes for outputs.
                    posix.unlink(_generation_path(path, old_generation))
        return original(_generation_path(path, generation), world_size)

    patches.set_attribute(table.FILE_STORE, module, "FileStore", create)


def _generation_path(path: str, generation: int) -> str:
    return path if generation == 1 else f"{path}.{generation}"
