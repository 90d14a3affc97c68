"""Repeat the last draws of a sampler that uses the process's random generators for each batch.

Poisson sampling for differential privacy works like this. The training draws from the same generators in between, so
starting the pass again does not give the same indices. Later batches are right once the generators are restored. But
those that loader workers had prefetched must be drawn again, each with the generator state that it had.
"""

from collections.abc import Callable, Mapping

from lmres.adapters.capture import rng

MAX_STATES = 256
_PROBED_POSITION = 1
"""Most samplers draw only for their first batch, so the second one shows whether states must be recorded."""


class SamplerDraws:
    """The generator states before the recent draws of one pass.

    Attributes:
        position: The number of index batches that the sampler has produced.
        states: Packed generator states by position. It stays empty for an ordinary sampler.
    """

    def __init__(self) -> None:
        self.position = 0
        self.states: dict[int, bytes] = {}

    def draw(self, next_indices: Callable[[], object], recorded: Mapping[int, bytes]) -> object:
        """Return the next indices from ``take``. ``recorded`` has the ``states`` of the pass that a resume repeats."""
        position = self.position
        self.position += 1
        if position in recorded:
            rng.set_rng(rng.unpack(recorded[position]))
        elif not self.states and position != _PROBED_POSITION:
            return next_indices()

        rng_before = rng.pack(rng.get_rng())
        indices = next_indices()
        if self.states or rng_before != rng.pack(rng.get_rng()):
            self.states[position] = rng_before
            self.states.pop(position - MAX_STATES, None)
        return indices

    def states_from(self, position: int) -> dict[int, bytes]:
        return {index: state for index, state in self.states.copy().items() if index >= position}
