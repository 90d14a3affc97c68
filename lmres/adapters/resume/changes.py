"""Sort what the new set-up has made differently from the earlier one. The loop had changed none of these values.

=========== ========================================================================== ==============================
kind        value                                                                      what it means
=========== ========================================================================== ==============================
``process`` a process id, a port, a generation, a time, an address                     nothing
``name``    a path, or a text with a time or a random number in it                     the outputs have a new place
``loaded``  whatever else differs after the program has loaded a checkpoint of its own nothing
``setting`` any other value that the program itself holds, or that was typed           the user may have changed it
=========== ========================================================================== ==============================
"""

import contextlib
import math
import os
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from lmres.adapters.program.process import CLOCKS
from lmres.adapters.snapshots.captured import SetUpNotes
from lmres.adapters.variables.compare import Description, VariableDifference
from lmres.adapters.variables.frames import MISSING

Sort = Literal["process", "name", "loaded", "setting"]
_STAMP = re.compile(r"\d{3}|[0-9a-f]{8}|\d+[-_:]\d+")
_ADDRESSES = (1 << 44, 1 << 63)
_UNIX_TIMES = (1.5e9, 4e9)
_UNIX_MS = (1.5e12, 4e12)
_AT_A_FRESH_START = (None, 0, -1, math.inf, -math.inf)
MIN_TELLING = 4


@dataclass(frozen=True, slots=True)
class Changes:
    """Sorts the differences between the earlier set-up (``then``) and this one (``now``). ``before_load``: the plain
    variables when the program began to load a checkpoint, each with its name; None if it has loaded none."""

    then: SetUpNotes
    now: SetUpNotes
    before_load: Collection[tuple[str, object]] | None
    is_new_job: bool

    @property
    def lives(self) -> list[tuple[Any, Any]]:
        """The values that identify the two processes, as texts and as numbers."""
        then = self.then.life
        now = self.now.life
        texts = [(then[key], now[key]) for key in then.keys() & now.keys() if then[key] != now[key]]
        return [*texts, *((int(a), int(b)) for a, b in texts if a.isdigit() and b.isdigit())]

    @property
    def typed(self) -> list[VariableDifference]:
        """The numbers of the command line that differ."""
        then = self.then.numbers
        now = self.now.numbers
        return [VariableDifference(key, then.get(key, MISSING), now[key]) for key in now if then.get(key) != now[key]]

    def has_read_step(self, found: Collection[VariableDifference]) -> bool:
        """Return whether the program holds the step to resume at. It may start its loop there, like one that loads."""
        then, now = (int(each.life.get("LMRES_RESUME_STEP") or 0) for each in (self.then, self.now))
        pairs = ((each.then, each.now) for each in found if each.is_settled)
        return then != now and any(pair in ((then, now), (then + 1, now + 1)) for pair in pairs)

    def sort(self, found: VariableDifference) -> Sort:
        a = found.then
        b = found.now
        if type(b) in (int, float) and any(b == each.now for each in self.typed):
            return "setting"
        is_text = type(a) is type(b) is str
        if is_text and ("/" in a or any(map(os.path.lexists, (a, b))) or (_STAMP.search(a) and _STAMP.search(b))):
            return "process" if (a, b) in self.lives else "name"
        if not found.is_own or self._is_of_process(found):
            return "process"
        if self.before_load is not None:
            return "loaded"
        return "setting"

    def settled(self, found: Iterable[VariableDifference], sort: Sort) -> list[VariableDifference]:
        """Return the differences of this sort among the values that the loop had not changed."""
        return [each for each in found if each.is_settled and self.sort(each) == sort]

    def other_data(
        self, found: Collection[VariableDifference], job_began_s: float, parameters: Iterable[str]
    ) -> list[VariableDifference]:
        """Return the differences that show other data: its values, or another path that was there before the job.
        A variable with entries named like ``parameters`` holds a checkpoint, and no data."""
        keys = tuple(f"{name}']" for name in parameters if self.before_load is not None)
        checkpoints = {each.path.partition("[")[0] for each in found if each.path.endswith(keys)}

        def is_data(each: VariableDifference) -> bool:
            if each.path.removeprefix("the length of ").partition("[")[0] in checkpoints:
                return False
            if isinstance(each.then, Description) and isinstance(each.now, Description):
                is_array = each.then.startswith(("a tensor", "an array"))
                return is_array or (each.is_own and each.then == each.now)
            if each.path.startswith("the length of"):
                return self.sort(each) == "setting"
            with contextlib.suppress(OSError, ValueError):
                return self.sort(each) == "name" and os.stat(each.now).st_mtime < job_began_s  # noqa: PTH116
            return False

        return [each for each in found if each.is_settled and is_data(each)]

    def _is_of_process(self, found: VariableDifference) -> bool:
        a = found.then
        b = found.now
        if b is MISSING:  # the first round of a loop has made it, such as a function
            return not str(a).startswith(("a tensor", "an array"))
        if isinstance(a, Description):
            return a.startswith(("a tensor [] ", "a tensor [1] ")) and "time" in found.path.rpartition(".")[2]
        if type(a) is not type(b) or type(a) is bool:
            return False
        if (a, b) in self.lives:
            is_telling = min(len(str(a)), len(str(b))) >= MIN_TELLING
            return (
                is_telling or not self.is_new_job or bool(re.search(r"(?i)life|gen|restart|attempt|resum", found.path))
            )
        if type(a) is str:
            return any(type(x) is str and len(x) >= MIN_TELLING and a.replace(x, y) == b for x, y in self.lives)
        is_large = any(low < a < high and low < b < high for low, high in (_ADDRESSES, _UNIX_TIMES, _UNIX_MS))
        if type(a) is float and (CLOCKS.search(found.path) or (found.path.endswith("delta") and a != round(a, 9))):
            return True  # nobody types such a delta
        return is_large and "seed" not in found.path.lower()

    def overrules(self, name: object, then: object, now: object) -> bool:
        """Return whether a value comes from the program's own checkpoint, which the snapshot replaces. In a new
        job it may be a new setting too, unless it was that of a start without a checkpoint."""
        if self.before_load is None or type(then) is str:
            return False
        if type(now) in (int, float, bool) and (
            (name, now) in self.before_load or any(now == each.now for each in self.typed)
        ):
            return False
        if type(now) is int and re.search(r"(?i)life|generation|restart|attempt|pid|port|rank|world", str(name)):
            return False
        return not self.is_new_job or then in _AT_A_FRESH_START
