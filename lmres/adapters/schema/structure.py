"""How the training loop has changed the structure of the models and optimizers, and in which iterations."""

from collections.abc import Sequence
from typing import NamedTuple

from lmres.adapters.schema.position import CallPath


class StructureChange(NamedTuple):
    """The initial and current structure of a module or an optimizer.

    Messages quote the three strings, but they are identifiers: a resume compares them with those of its own process.

    Attributes:
        name: The component, such as "the model".
        first: Its signature when it was first seen, or an empty string if the training loop added it.
        now: Its current signature.
    """

    name: str
    first: str
    now: str

    @property
    def result(self) -> tuple[str, str]:
        """The component's name and current signature, regardless of its initial structure."""
        return self.name, self.now


class WarmupRange(NamedTuple):
    """The iterations between two snapshots during which the structure changed. A resume can rerun them.

    Attributes:
        step: The step of the earlier snapshot.
        route: The call path of the earlier snapshot.
        graph: The encoded object graph of the earlier snapshot.
        first: The encoded baseline of the earlier snapshot.
        changes: The structural changes as of the earlier snapshot.
        end_step: The step of the later snapshot.
        end: The call path of the later snapshot.
    """

    step: int
    route: CallPath
    graph: bytes
    first: bytes
    changes: Sequence[StructureChange]
    end_step: int = 0
    end: CallPath | None = None
