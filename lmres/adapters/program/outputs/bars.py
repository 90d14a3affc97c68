"""Let the progress bars of ``rich`` accept the numbers that their tasks had in the earlier process.

The bars are not restored, but the program's variables with these numbers are. Such a number stands for the newest task.
"""

import sys
from collections.abc import Iterable
from typing import Any


class _Tasks(dict[object, object]):
    def __init__(self, progress: Any) -> None:
        super().__init__(progress._tasks)
        self._placeholder = progress._tasks.pop(progress.add_task("", visible=False))

    def __missing__(self, number: object) -> object:
        return next(reversed(self.values()), self._placeholder)

    def __delitem__(self, number: object) -> None:
        if number not in self:
            number = next(reversed(self), None)
        self.pop(number, None)


def accept_old_tasks(objects: Iterable[Any]) -> None:
    """``found``: the objects that the program holds."""
    progress_class: Any = getattr(sys.modules.get("rich.progress"), "Progress", None)
    if progress_class is None:
        return
    for value in objects:
        if issubclass(type(value), progress_class) and type(getattr(value, "_tasks", None)) is dict:
            value._tasks = _Tasks(value)
