"""Decide which RNG states a new replica or rank keeps when it restores a peer's snapshot.

Many programs seed each rank differently, so that the ranks draw different data and noise. A replica that copied a
peer's RNG states would draw the same numbers as that peer from then on. Other programs seed all ranks identically,
because the ranks must make the same random choices. For each generator, the states at the start of the training loop
show which case applies.
"""

import functools
import random
import re
import sys
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

import torch
import xxhash

from lmres.adapters.capture.rng import get_generator_state, set_generator_state
from lmres.adapters.capture.tensors import as_bytes

_CUDA_PREFIX = "cuda "

RngStates: TypeAlias = dict[str, tuple[object, Callable[[], object]]]
"""Maps a generator's name to its state and to a function that restores that state."""


def collect_states(named_generators: Mapping[str, Any], *, with_numpy: bool = True) -> RngStates:
    """Return the states of the global RNGs and of ``named_generators``, which are keyed by variable path."""
    rng_states: RngStates = {}

    def add(name: str, state: object, set_state: Callable[[Any], object]) -> None:
        rng_states[name] = state, lambda: set_state(state)

    add("torch", torch.default_generator.get_state(), torch.default_generator.set_state)
    add("python", random.getstate(), random.setstate)
    if torch.cuda.is_initialized():
        for index, generator in enumerate(torch.cuda.default_generators):
            add(f"{_CUDA_PREFIX}{index}", generator.get_state(), generator.set_state)
    numpy = sys.modules.get("numpy")
    if numpy is not None and with_numpy:
        add("numpy", numpy.random.get_state(), numpy.random.set_state)

    for path, generator in named_generators.items():
        if hasattr(generator, "get_state"):  # ``torch.Generator`` or NumPy's ``RandomState``
            add(path, generator.get_state(), generator.set_state)
        elif isinstance(generator, random.Random):
            add(path, generator.getstate(), generator.setstate)
        else:
            add(path, get_generator_state(generator), functools.partial(set_generator_state, generator))
    return rng_states


def state_digests(rng_states: RngStates) -> dict[str, str]:
    """Return a digest of each generator's state."""
    return {name: _digest(state) for name, (state, _) in rng_states.items()}


def seed_digests(rng_states: RngStates) -> dict[str, str]:
    """Return a digest that identifies each generator's seed, even after a few numbers were drawn."""
    return {name: _digest(_seed_fingerprint(state)) for name, (state, _) in rng_states.items()}


def _seed_fingerprint(state: Any) -> object:
    """Extract the part of an RNG state that identifies its seed.

    A torch generator stores the seed itself, and PCG stores an increment derived from the seed. A Mersenne Twister
    stores 624 words, which it regenerates on the first draw and then after every 624 draws.
    """
    if torch.is_tensor(state):
        return state[:8].clone()
    if type(state) is tuple and len(state) in (3, 5):  # the states of ``random`` and NumPy, respectively
        if len(state) == 3:
            _, words, _ = state
        else:
            _, keys, position, _, _ = state
            words = (*keys.tolist(), position)
        twister = random.Random()
        twister.setstate((3, tuple(words), None))
        if words[-1] == len(words) - 1:  # no number was drawn yet
            twister.getrandbits(32)
        _, words, _ = twister.getstate()
        return words[:-1]

    pcg_increments = re.findall(r"""inc['"]\W+(\d+)""", repr(state))
    return pcg_increments or state


def has_same_seed(name: str, local_digests: Mapping[str, str], peer_digests: Mapping[str, str]) -> bool:
    """Return whether two processes seeded a generator identically.

    The processes may use different devices, so their CUDA generators are compared as a set.

    Args:
        name: The generator's name in ``RngStates``.
        local_digests: This process's ``seed_digests`` or ``state_digests`` at the start of the training loop.
        peer_digests: The corresponding digests of the other process.
    """
    if not name.startswith(_CUDA_PREFIX):
        return local_digests.get(name) == peer_digests.get(name)
    return _cuda_digests(local_digests) == _cuda_digests(peer_digests)


def _cuda_digests(digest_by_name: Mapping[str, str]) -> set[str]:
    return {digest for name, digest in digest_by_name.items() if name.startswith(_CUDA_PREFIX)}


def rank_local_restorers(
    local_digests: Mapping[str, str],
    donor_digests: Mapping[str, str],
    named_generators: Mapping[str, Any] | None = None,
) -> list[Callable[[], object]]:
    """Return functions that restore the current state of each RNG that the donor seeded differently.

    See ``has_same_seed`` for the digests.
    """
    return [
        restore
        for name, (_, restore) in collect_states(named_generators or {}).items()
        if not has_same_seed(name, local_digests, donor_digests)
    ]


def _digest(state: Any) -> str:
    if torch.is_tensor(state):
        return xxhash.xxh3_64_hexdigest(as_bytes(state))
    parts = state if isinstance(state, tuple) else (state,)
    plain_parts = [part.tobytes() if hasattr(part, "tobytes") else part for part in parts]
    return xxhash.xxh3_64_hexdigest(repr(plain_parts).encode())
