"""Decide whether the edit behind an update explains a changed value.

A setup that loads a user checkpoint differs from the previous setup in many values that the user has not touched, such
as its start epoch or a decayed learning rate. The edited lines and arguments are the evidence that tells the user's
changes from those. Files are compared as text, so the rules hold for Python and for every configuration format.
"""

from __future__ import annotations

import difflib
import functools
import itertools
import math
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.variables.difference import Description, VariableDifference
from lmres.adapters.variables.nodes import ATOMS

Token = float | str
"""The magnitude of a number, or a word in lower case."""
MAX_RATIO_NUMBERS = 4
"""In a change with more numbers, some pair would match a ratio by chance."""
_COMPARABLE = ATOMS | {Description, list, tuple, set}
_TOKEN = re.compile(r"(?P<word>[^\W\d]\w*(?:-[^\W\d]\w*)*)|(?:\d+(?:_\d+)*\.?\d*|\.\d+)(?:e[-+]?\d+)?")


@dataclass(frozen=True, slots=True)
class TextChange:
    """An edited line, block of lines or argument.

    Attributes:
        removed: The tokens that only the old text has.
        added: The tokens that only the new text has.
        context: All tokens of both texts, which include the name of the setting.
    """

    removed: frozenset[Token]
    added: frozenset[Token]
    context: frozenset[Token]

    @staticmethod
    def between(old: str, new: str) -> TextChange:
        before = Counter(_tokens(old))
        after = Counter(_tokens(new))
        return TextChange(frozenset(before - after), frozenset(after - before), frozenset(before | after))

    def removes(self, value: object) -> bool:
        return not self.removed.isdisjoint(_tokens(str(value)))

    def adds(self, value: object) -> bool:
        return not self.added.isdisjoint(_tokens(str(value)))

    def scales(self, old: object, new: object) -> bool:
        """Return whether a number changed by the same factor as a number in the text."""
        if not (isinstance(old, (int, float)) and isinstance(new, (int, float)) and old and new):
            return False
        removed = [token for token in self.removed if isinstance(token, float) and token]
        added = [token for token in self.added if isinstance(token, float) and token]
        if max(len(removed), len(added)) > MAX_RATIO_NUMBERS:
            return False
        return any(math.isclose(new / old, after / before) for before, after in itertools.product(removed, added))


class Edit:
    """The changes of an update to the program's files and arguments.

    Args:
        texts: The old and the new text of each changed file.
    """

    def __init__(self, texts: Iterable[tuple[str, str]]) -> None:
        self._changes = [change for old, new in texts for change in _line_changes(old, new)]

    def add_settings(self, settings: Iterable[VariableDifference]) -> None:
        """Add settings that are known to be edited, so that the values derived from them are explained too."""
        for setting in settings:
            name = setting_name(setting.path)
            self._changes.append(TextChange.between(f"{name} {setting.saved}", f"{name} {setting.live}"))

    @property
    def replaces_numbers(self) -> bool:
        return any(isinstance(token, float) for change in self._changes for token in change.removed)

    def explains(self, path: object, old: object, new: object) -> bool:
        """Return whether the edit accounts for a location's change from ``old`` to ``new``."""
        if not all(type(value) in _COMPARABLE or value is MISSING for value in (old, new)):
            return False
        if isinstance(old, (list, tuple)) and isinstance(new, (list, tuple)) and len(old) == len(new):
            pairs = zip(old, new, strict=True)
            return all(before == after or self.explains(path, before, after) for before, after in pairs)

        if isinstance(old, set) and isinstance(new, set):  # the entries of a container that has been resized
            are_added = all(any(change.adds(entry) for change in self._changes) for entry in new - old)
            are_removed = all(any(change.removes(entry) for change in self._changes) for entry in old - new)
            return are_added and are_removed and (old != new or not old)

        name = setting_name(path)
        is_distinctive = isinstance(new, float) and not new.is_integer()
        for change in self._changes:
            is_named = name in change.context
            if change.adds(new) and (is_distinctive or is_named or change.removes(old)):
                return True
            if (is_named and change.removes(old)) or change.scales(old, new):
                return True
        return False

    def assigns(self, path: object, value: object) -> bool:
        """Return whether the edit has written ``value`` beside the location's name."""
        name = setting_name(path)
        return any(name in change.context and change.adds(value) for change in self._changes)

    def replaces(self, path: object, value: object) -> bool:
        """Return whether the edit has replaced ``value`` beside the location's name."""
        name = setting_name(path)
        return any(name in change.context and change.added and change.removes(value) for change in self._changes)


@functools.lru_cache(maxsize=4096)
def setting_name(path: Hashable) -> str:
    """Return the last word of a path such as ``config['optim'].lr`` or ``--optim.lr``."""
    words = [token for token in _tokens(str(path)) if isinstance(token, str)]
    return words[-1] if words else ""


def _tokens(text: str) -> Iterator[Token]:
    for match in _TOKEN.finditer(text.lower()):
        if match["word"] is None:
            yield float(match[0])
        elif match[0] == "null":
            yield "none"
        else:
            yield match[0].replace("-", "_").lstrip("_")


def _line_changes(old: str, new: str) -> Iterator[TextChange]:
    old_lines = [line.strip() for line in old.splitlines()]
    new_lines = [line.strip() for line in new.splitlines()]
    moved = {line for line, _ in Counter(old_lines).items() & Counter(new_lines).items()}
    matcher = difflib.SequenceMatcher(None, old_lines, new_lines)
    for operation, old_start, old_end, new_start, new_end in matcher.get_opcodes():
        if operation == "equal":
            continue
        removed = [line for line in old_lines[old_start:old_end] if line not in moved]
        added = [line for line in new_lines[new_start:new_end] if line not in moved]
        if len(removed) == len(added):
            yield from map(TextChange.between, removed, added)
        else:
            yield TextChange.between("\n".join(removed), "\n".join(added))
