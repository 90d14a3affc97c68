"""What a rank writes about its variables to the run's store: for its next process, and for the other ranks."""

from typing import TypeAlias

import msgspec

from lmres.adapters.schema.variable_history import VariableHistory

Position: TypeAlias = int | tuple[int, int, int]
"""The value of an integer, or the start, stop and step of a range."""


class RankRecord(msgspec.Struct, frozen=True):
    """What a rank leaves in the store for its next process, which may run on another node.

    Attributes:
        history: The rank's history, with only its rank-local variables and those that no other replica has compared.
        values: The serialized values of these variables, as far as they fit.
    """

    history: VariableHistory = msgspec.field(default_factory=VariableHistory)
    values: dict[int, bytes] = {}


class CounterRecord(msgspec.Struct, frozen=True):
    """A rank's own counters after ``step``, in the iteration ``outer_number`` of the outermost loop.

    Attributes:
        batch_counts: The number of batches that each of its own loader passes has delivered, by the pass's length.
    """

    step: int = 0
    outer_number: int = 0
    positions: dict[int, Position] = {}
    batch_counts: dict[int, int] = {}


class DigestTable(msgspec.Struct, frozen=True):
    """The digests that a rank offers for comparison after ``step``, and the differences that it already knows."""

    step: int = 0
    digests: dict[int, int] = {}
    differing: set[int] = set()
