"""Notice when the program reads its resume step, from ``Session.resume_step`` or from the environment.

This module is imported before torch, because a program may read the variable in its first line.
"""

from __future__ import annotations

import os

from lmres.adapters.interpose import patches, table

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Callable

_VARIABLES = frozenset(
    {
        "LMRES_RESUME_STEP",
        "LMRES_RESTART_CONTEXT",
        "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP",
        "LM_RESILIENCY_TORCHRUN_RESTART_CONTEXT",
    }
)


class StepReads:
    """Watches the lookups in ``os.environ`` until the first step.

    Attributes:
        has_read: Whether the program has looked up a variable that gives the step. Listing all of them does not count.
        on_read: Called before each such lookup.
    """

    def __init__(self) -> None:
        self.has_read = False
        self.on_read: Callable[[], None] = lambda: None
        self._listed_name: object = None

    def install(self) -> None:
        if patches.is_installed(table.STEP_READS):
            return
        encode_key = os.environ.encodekey
        decode_key = os.environ.decodekey

        def encodekey(name: str) -> object:
            if name is not self._listed_name and isinstance(name, str) and name in _VARIABLES:
                self.has_read = True
                self.on_read()
            return encode_key(name)

        def decodekey(encoded: str) -> str:
            name = decode_key(encoded)
            self._listed_name = name  # a listing looks up the very object that it has just decoded
            return name

        patches.set_attribute(table.STEP_READS, os.environ, "encodekey", encodekey)
        patches.set_attribute(table.STEP_READS, os.environ, "decodekey", decodekey)


step_reads = StepReads()
