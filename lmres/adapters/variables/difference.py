"""Describes a value that differs between a snapshot and the live program, without revealing a credential."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables.withheld import is_withheld
from lmres.system.credentials import must_not_be_shown

_MAX_REPR_CHARS = 80
_ORDERED_CONTAINERS = ("list", "tuple", "deque", "dict", "OrderedDict")


class VariableDifference(NamedTuple):
    """A variable, attribute or item whose current value differs from the captured value.

    Attributes:
        path: The name of the location, as shown to the user.
        saved: The captured value: a plain value, or the description of an object.
        live: The current value.
        initial: The value at the end of setup in the captured process.
        is_from_setup: Whether the training loop had left the location unchanged.
        is_user_code: Whether the location belongs to user code, as opposed to a library.
        is_lost_object: Whether the loop had stored an object or function here, and nothing of that type is here now.
        is_unreadable: Whether the loop had changed an object here whose state could not be captured.
        container: If the values are the lengths of a container, its path.
    """

    path: str
    saved: Any
    live: Any
    initial: Any = MISSING
    is_from_setup: bool = True
    is_user_code: bool = True
    is_lost_object: bool = False
    is_unreadable: bool = False
    container: str = ""

    @property
    def variable(self) -> str:
        """The path of the value or the container that differs."""
        return self.container or self.path

    @property
    def is_other_range(self) -> bool:
        """Whether both values are ranges."""
        return all(isinstance(value, Description) and value.kind == "range" for value in (self.saved, self.live))

    def __str__(self) -> str:
        # If the old string may have been a credential, so may the new one.
        is_private = is_withheld(self.saved) or any(
            must_not_be_shown(self.path, value) for value in (self.saved, self.live)
        )
        if self.live is MISSING and not self.is_from_setup:
            if is_private:
                return f"{self.path} could not be restored"
            return f"{self.path} ({_short_repr(self.saved)}) could not be restored"
        if is_private:
            return f"{self.path} has changed"
        if isinstance(self.saved, Description) and self.saved == self.live:
            if self.saved.class_name in _ORDERED_CONTAINERS:
                return f"{self.path} has other items, or another order"
            return f"{self.path} ({self.saved}) has other contents"
        return f"{self.path} was {_short_repr(self.saved)}, is {_short_repr(self.live)}"


class Description(str):
    """Stands for an object in a ``VariableDifference``. Messages show the text, and decisions read the attributes.

    Attributes:
        kind: What the object is.
        class_name: For the kind ``object``, the name of its class.
        shape: For a tensor or an array, its shape. Otherwise None.
        has_hash: Whether a tensor or an array is a constant of the setup, whose values have been hashed.
    """

    kind: Literal["tensor", "array", "range", "object"] = "object"
    class_name = ""
    shape: tuple[int, ...] | None = None
    has_hash = False

    @staticmethod
    def of_object(class_name: str) -> Description:
        description = Description(f"a {class_name}")
        description.class_name = class_name
        return description

    @staticmethod
    def of_range(stop: int) -> Description:
        description = Description(f"a range up to {stop}")
        description.kind = "range"
        return description

    @staticmethod
    def of_array(kind: Literal["tensor", "array"], shape: Sequence[int], digest: int | None = None) -> Description:
        text = f"a tensor {list(shape)}" if kind == "tensor" else f"an array {list(shape)}"
        if digest is not None:
            hexadecimal = f"{digest:016x}"
            text += f" with hash {hexadecimal[:6]}"
        description = Description(text)
        description.kind = kind
        description.shape = tuple(shape)
        description.has_hash = digest is not None
        return description

    @property
    def is_array(self) -> bool:
        """Whether the object is a tensor or an array."""
        return self.shape is not None

    @property
    def is_scalar(self) -> bool:
        return self.shape in ((), (1,))

    def __repr__(self) -> str:
        return self  # without quotes


def _short_repr(value: object) -> str:
    text = repr(value)
    if len(text) <= _MAX_REPR_CHARS:
        return text
    return text[: _MAX_REPR_CHARS - 3] + "..."
