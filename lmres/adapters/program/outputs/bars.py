"""Let the progress bars of ``rich`` accept the numbers that their tasks had in the earlier process.

The bars are not restored, but the program's variables with these numbers are. Such a number stands for the newest task.
"""

import sys
from collections.abc import Iterable
from typing import Any


class _Tasks(dict[object, object]):
    def __init__(self, progress: Any) -> None:
        super().__init__(progress._tasks)
        self._spare = progress._tasks.pop(progress.add_task("", visible=False))

    def __missing__(self, number: object) -> object:
        return next(reversed(self.values()), self._spare)

    def __delitem__(self, number: object) -> None:
        self.pop(number if number in self else next(reversed(self), None), None)


def accept_old_tasks(found: Iterable[Any]) -> None:
    """``found``: the objects that the program holds."""
    kind: Any = getattr(sys.modules.get("rich.progress"), "Progress", None)
    for each in found if kind is not None else ():
        if issubclass(type(each), kind) and type(getattr(each, "_tasks", None)) is dict:
            each._tasks = _Tasks(each)
