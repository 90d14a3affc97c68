"""The record of what the attempts of a resume have tried, from which the next attempt on the same host learns.

It is kept in memory of the rank's vault, beside the step hashes, and is cleared once a resume has its final level.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from lmres.adapters.schema.notes import AttemptName


@dataclass(frozen=True, kw_only=True)
class AttemptRecord:
    """What the attempts so far have done and found. Each default means that nothing is known.

    Attributes:
        after_failed_setups: The attempt to which failed setups have led.
        in_setup: Whether the last attempt ended during the program's setup.
        refused_folder: Identifies the last folder of this run that a setup has looked up.
        series: Identifies the numbered folders of which a setup has created a new one.
        in_warmup: Whether the last attempt ended during its warm-up iterations.
        other_structure: Whether the warm-up iterations have produced a different model structure.
        other_data: Whether a repositioned data loader has raised an error or returned a different batch.
        new_host: Whether this host has replaced another one of the same name.
        batch: How an attempt has positioned the data, and the step and the hash of the batch that deviated.
        result: The step that an attempt could not reproduce, and the value that it computed there.
    """

    after_failed_setups: AttemptName | None = None
    in_setup: bool = False
    refused_folder: str = ""
    series: str = ""
    in_warmup: bool = False
    other_structure: bool = False
    other_data: bool = False
    new_host: bool = False
    batch: Sequence[Sequence[int]] = ((), ())
    result: Sequence[float] = (0, 0)


class RetryHints:
    """Reads and updates the ``AttemptRecord`` in the vault's memory.

    Attributes:
        previous: The record as the earlier processes have left it.
    """

    def __init__(self, memory: memoryview) -> None:
        self._memory = memory
        self.previous = AttemptRecord(**json.loads(bytes(memory).rstrip(b"\0") or b"{}"))
        self._current = self.previous

    @property
    def is_in_warmup(self) -> bool:
        """Whether a warm-up iteration is running."""
        return self._current.in_warmup and not self.previous.in_warmup

    def record(self, **fields: Any) -> None:
        """Change fields of the record for the next attempt."""
        self._current = replace(self._current, **fields)
        self._memory[:] = json.dumps(vars(self._current)).encode().ljust(len(self._memory), b"\0")

    def discard_previous(self) -> None:
        """Forget the record of earlier processes, which ran another version of the program."""
        self.previous = AttemptRecord()
        self.clear()

    def clear(self) -> None:
        self._current = AttemptRecord()
        self.record()
