"""Name the variables whose state a resume would lose, and apply ``recovery.ignore`` to them."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence

MAX_IGNORED_NAMES = 16
"""Advice lists at most this many variables. For more, it names ``recovery.accept`` instead."""
ACCEPT_ADVICE = (
    "To keep such state from the start of a run, register an object whose state_dict has it with session.add_state. To"
    " continue without it, set recovery.accept: any"
)


class VariableLoss(str):
    """A sentence about state that a snapshot lacks, with the names of the variables that hold it.

    Attributes:
        variables: The names as ``recovery.ignore`` accepts them. Empty if some of the state has no such name.
    """

    variables: tuple[str, ...] = ()

    @staticmethod
    def of(text: str, variables: Iterable[str]) -> VariableLoss:
        loss = VariableLoss(text)
        loss.variables = tuple(variables)
        return loss


def is_ignored(path: str, ignored: Sequence[str]) -> bool:
    """Return whether ``recovery.ignore`` names a variable, or an object of which it is an attribute or an item."""
    return any(path == name or path.startswith((f"{name}.", f"{name}[")) for name in ignored)


def ignore_advice(losses: Sequence[object], ignored: Sequence[str]) -> str:
    """Return the advice to ignore the variables of these losses, or an empty string if that would not be enough.

    The advice ends with a line for the policy, which keeps the names that are ignored already.
    """
    named = [loss.variables for loss in losses if isinstance(loss, VariableLoss) and loss.variables]
    if not named or len(named) < len(losses):
        return ""
    names = list(dict.fromkeys(container_of(path) for variables in named for path in variables))
    if len(names) > MAX_IGNORED_NAMES:
        return ""
    line = f"recovery.ignore: {json.dumps([*ignored, *names], ensure_ascii=False)}"
    return f"If the training does not depend on that, put this line into the policy: {line}"


def container_of(path: str) -> str:
    """Shorten the path of an item, such as ``checksums[3]``, to that of its list, which may grow."""
    container, bracket, index = path.rpartition("[")
    return container if bracket and index[:-1].isdigit() else path
