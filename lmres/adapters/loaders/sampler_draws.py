"""Reproduce the recent draws of a sampler that uses the global RNGs for every batch.

Poisson sampling for differential privacy is an example. Training draws from the same RNGs between batches, so
restarting the pass does not reproduce the indices. Future batches are correct once the RNGs are restored. Batches that
DataLoader workers had already prefetched must be drawn again, each with its original RNG state.
"""

from collections.abc import Callable, Mapping

from lmres.adapters.capture import rng

MAX_STATES = 256
_PROBED_POSITION = 1
"""The draw that is checked for RNG use. It is the second, because most samplers use the RNGs only for the first."""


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
        """Return the sampler's next indices, and record the RNG state if the sampler uses the global RNGs.

        Args:
            next_indices: Draws the next indices from the sampler.
            recorded: The ``states`` of the captured pass. If it covers this draw, the RNGs are set to that state first.
        """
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
        """Return the recorded RNG states for the draws at or after ``position``."""
        return {index: state for index, state in self.states.copy().items() if index >= position}
