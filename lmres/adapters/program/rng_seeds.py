"""Which random generators a new replica or a new rank keeps when it gets the snapshot of another one.

Many programs seed their generators differently on each rank, so that the ranks draw different data and noise. A replica
that took over the generators of another one would repeat its numbers from then on. Other programs seed all ranks alike,
because they must make the same choices. The states at the beginning of the program's loop show which is the case, for
each generator.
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
"""For each generator its state, and what sets it to this state again."""


def collect_states(named_generators: Mapping[str, Any]) -> RngStates:
    """Return the states of the process's generators, and of those in the program's variables (``named``, by path)."""
    rng_states: RngStates = {}

    def add(name: str, state: object, set_state: Callable[[Any], object]) -> None:
        rng_states[name] = state, lambda: set_state(state)

    add("torch", torch.default_generator.get_state(), torch.default_generator.set_state)
    add("python", random.getstate(), random.setstate)
    if torch.cuda.is_initialized():
        for index, generator in enumerate(torch.cuda.default_generators):
            add(f"{_CUDA_PREFIX}{index}", generator.get_state(), generator.set_state)
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        add("numpy", numpy.random.get_state(), numpy.random.set_state)

    for path, generator in named_generators.items():
        if hasattr(generator, "get_state"):  # of torch, or a ``RandomState`` of NumPy
            add(path, generator.get_state(), generator.set_state)
        elif isinstance(generator, random.Random):
            add(path, generator.getstate(), generator.setstate)
        else:
            add(path, get_generator_state(generator), functools.partial(set_generator_state, generator))
    return rng_states


def state_digests(rng_states: RngStates) -> dict[str, str]:
    """Return a text for each generator that is equal for equal states."""
    return {name: _digest(state) for name, (state, _) in rng_states.items()}


def seed_digests(rng_states: RngStates) -> dict[str, str]:
    """Return a text for each generator that is equal for equal seeds, also after some numbers were drawn."""
    return {name: _digest(_seed_fingerprint(state)) for name, (state, _) in rng_states.items()}


def _seed_fingerprint(state: Any) -> object:
    """torch keeps the seed, and PCG an increment that follows from it. A Mersenne Twister keeps 624 words, which it
    renews at its first number and after each 624."""
    if torch.is_tensor(state):
        return state[:8].clone()
    if type(state) is tuple and len(state) in (3, 5):  # of ``random``, of NumPy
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
    """Return whether a generator had the same state in two processes, given their ``origins`` or ``digests`` at the
    loop's beginning. They may use different devices, so those count together."""
    if not name.startswith(_CUDA_PREFIX):
        return local_digests.get(name) == peer_digests.get(name)
    return _cuda_digests(local_digests) == _cuda_digests(peer_digests)


def _cuda_digests(digest_by_name: Mapping[str, str]) -> set[str]:
    return {digest for name, digest in digest_by_name.items() if name.startswith(_CUDA_PREFIX)}


def rank_local_restorers(
    local_digests: Mapping[str, str], donor_digests: Mapping[str, str]
) -> list[Callable[[], object]]:
    """Return what sets those generators of the process to their present state that the two ranks have seeded
    differently. The arguments are as for ``has_same_seed``."""
    return [
        restore
        for name, (_, restore) in collect_states({}).items()
        if not has_same_seed(name, local_digests, donor_digests)
    ]


def _digest(state: Any) -> str:
    if torch.is_tensor(state):
        return xxhash.xxh3_64_hexdigest(as_bytes(state))
    parts = state if isinstance(state, tuple) else (state,)
    plain_parts = [part.tobytes() if hasattr(part, "tobytes") else part for part in parts]
    return xxhash.xxh3_64_hexdigest(repr(plain_parts).encode())
