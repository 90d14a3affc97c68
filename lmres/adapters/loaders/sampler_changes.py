"""Reproduce the changes that the program makes to a sampler while a pass is running.

A loader that repeats its sampler endlessly has one pass for many epochs, and the program calls ``set_epoch`` in
between. A restarted pass gives the right indices only if the sampler gets the same numbers before the same draws. Only
the latest changes are kept, because the indices of earlier epochs are discarded anyway.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader

from lmres.adapters.variables.nodes import NUMBERS

MAX_CHANGES = 8
Numbers = Sequence[Mapping[str, Any]]
"""The attributes of the batch sampler and of the sampler that are numbers."""


class SamplerChanges:
    """The latest changes that the program has made to the numbers of the samplers of one pass.

    Attributes:
        recent: All numbers that the program had changed so far, by the position of the first draw after each change.
    """

    def __init__(self, loader: DataLoader) -> None:
        self.recent: dict[int, Numbers] = {}
        self._attributes = [getattr(sampler, "__dict__", {}) for sampler in (loader.batch_sampler, loader.sampler)]
        self._after_draw = self._read()
        self._changed: list[dict[str, Any]] = [{}, {}]

    def before_draw(self, position: int, recorded: Mapping[int, Numbers]) -> None:
        """Repeat the change that ``recorded`` has for this draw, and record any change since the previous draw."""
        for attributes, numbers in zip(self._attributes, recorded.get(position, ()), strict=False):
            attributes.update(numbers)
        current = self._read()
        if current == self._after_draw:
            return

        # The other numbers are left out, because they may be settings that the user changes for the next job.
        self._changed = [
            {name: value for name, value in now.items() if name in changed or value != before.get(name)}
            for now, before, changed in zip(current, self._after_draw, self._changed, strict=True)
        ]
        self.recent[position] = self._changed
        if len(self.recent) > MAX_CHANGES:
            del self.recent[min(self.recent)]

    def after_draw(self) -> None:
        """Accept what the samplers have changed themselves, which a restarted pass repeats."""
        self._after_draw = self._read()

    def _read(self) -> Numbers:
        return [
            {name: value for name, value in attributes.items() if type(value) in NUMBERS}
            for attributes in self._attributes
        ]
