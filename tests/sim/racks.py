"""Where hosts stand: their names, the numbers that a scheduler gives them, and their racks."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.sim.world import World

FIRST_SEED = 1000
"""In earlier seeds all hosts have one name, so that the order of arrival decides."""
HINTS = ("host names", "node ranks", "indexes", "equal node ranks")


@dataclass(frozen=True, slots=True, kw_only=True)
class Racks:
    """``places``: the true order of the first agents, by node id. ``hint``: how agents can know it, "" for not at all.
    ``size``: hosts in a rack. ``held_back``: the node that is on the store's host and prefers to be a standby."""

    places: dict[str, int]
    hint: str
    size: int
    held_back: str = ""

    @staticmethod
    def of(world: World) -> Racks:
        chance, count = random.Random(f"racks of {world.seed}"), world.scenario.agents
        if world.seed < FIRST_SEED:
            return Racks(places={}, hint="", size=1)
        places = {f"n{n}": place for n, place in enumerate(chance.sample(range(count), count))}
        hint = chance.choice(HINTS)
        size = world.scenario.rack_size or chance.randint(1, 3)
        return Racks(places=places, hint=hint, size=size, held_back="n0" if world.seed % 2 else "")

    def host(self, node_id: str) -> str:
        """Numbers go against the names, so that it shows which of them is used."""
        if node_id not in self.places:
            return "later" if self.hint else "host"
        return f"gpu{8 + self.places[node_id] if self.hint == 'host names' else 100 - self.places[node_id]}"

    def node_rank(self, node_id: str) -> int | None:
        return {"node ranks": self.places.get(node_id), "equal node ranks": 0}.get(self.hint)

    def index(self, node_id: str) -> int | None:
        return None if self.hint == "host names" else self.places.get(node_id)

    def domain(self, node_id: str) -> str:
        return f"rack{self.places[node_id] // self.size}" if node_id in self.places else node_id
