"""Make ``rich`` progress bars accept task ids from before a restart.

Progress bars are not restored, but the variables that hold their task ids are. An unknown id maps to the newest task.
"""

import sys
from collections.abc import Iterable
from typing import Any


class _Tasks(dict[object, object]):
    """A replacement for ``Progress._tasks`` that resolves unknown ids to the newest task."""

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
    """Make every ``rich`` progress bar among ``objects`` tolerate unknown task ids."""
    progress_class: Any = getattr(sys.modules.get("rich.progress"), "Progress", None)
    if progress_class is None:
        return
    for value in objects:
        if issubclass(type(value), progress_class) and type(getattr(value, "_tasks", None)) is dict:
            value._tasks = _Tasks(value)
