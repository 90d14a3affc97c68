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

from lmres.adapters.program.process import TIME_NAME_PATTERN
from lmres.adapters.snapshots.captured import SetupMetadata
from lmres.adapters.variables.compare import Description, VariableDifference
from lmres.adapters.variables.frames import MISSING

ChangeCategory = Literal["process", "name", "loaded", "setting"]
_TIMESTAMP_OR_ID = re.compile(r"\d{3}|[0-9a-f]{8}|\d+[-_:]\d+")
_ADDRESS_RANGE = (1 << 44, 1 << 63)
_UNIX_TIME_RANGE_S = (1.5e9, 4e9)
_UNIX_TIME_RANGE_MS = (1.5e12, 4e12)
_INITIAL_VALUES = (None, 0, -1, math.inf, -math.inf)
MIN_DISTINCTIVE_LENGTH = 4


@dataclass(frozen=True, slots=True)
class SetupChanges:
    """Sorts the differences between the earlier set-up (``then``) and this one (``now``). ``before_load``: the plain
    variables when the program began to load a checkpoint, each with its name; None if it has loaded none."""

    old_setup: SetupMetadata
    new_setup: SetupMetadata
    before_load: Collection[tuple[str, object]] | None
    is_new_job: bool

    @property
    def process_id_pairs(self) -> list[tuple[Any, Any]]:
        """The values that identify the two processes, as texts and as numbers."""
        old_ids = self.old_setup.life
        new_ids = self.new_setup.life
        texts = [
            (old_ids[key], new_ids[key]) for key in old_ids.keys() & new_ids.keys() if old_ids[key] != new_ids[key]
        ]
        numbers = [(int(old), int(new)) for old, new in texts if old.isdigit() and new.isdigit()]
        return [*texts, *numbers]

    @property
    def changed_arguments(self) -> list[VariableDifference]:
        """The numbers of the command line that differ."""
        old = self.old_setup.numbers
        new = self.new_setup.numbers
        return [VariableDifference(key, old.get(key, MISSING), new[key]) for key in new if old.get(key) != new[key]]

    def has_read_resume_step(self, differences: Collection[VariableDifference]) -> bool:
        """Return whether the program holds the step to resume at. It may start its loop there, like one that loads."""
        old_step = int(self.old_setup.life.get("LMRES_RESUME_STEP") or 0)
        new_step = int(self.new_setup.life.get("LMRES_RESUME_STEP") or 0)
        if old_step == new_step:
            return False

        step_pairs = ((old_step, new_step), (old_step + 1, new_step + 1))
        return any((diff.saved, diff.live) in step_pairs for diff in differences if diff.is_from_setup)

    def classify(self, diff: VariableDifference) -> ChangeCategory:
        old = diff.saved
        new = diff.live
        if type(new) in (int, float) and self._is_changed_argument(new):
            return "setting"
        if type(old) is type(new) is str and _are_output_names(old, new):
            if (old, new) in self.process_id_pairs:
                return "process"
            return "name"
        if not diff.is_user_code or self._is_process_specific(diff):
            return "process"
        if self.before_load is not None:
            return "loaded"
        return "setting"

    def select(self, differences: Iterable[VariableDifference], category: ChangeCategory) -> list[VariableDifference]:
        """Return the differences of this sort among the values that the loop had not changed."""
        return [diff for diff in differences if diff.is_from_setup and self.classify(diff) == category]

    def data_changes(
        self, differences: Collection[VariableDifference], job_began_s: float, parameters: Iterable[str]
    ) -> list[VariableDifference]:
        """Return the differences that show other data: its values, or another path that was there before the job.
        A variable with entries named like ``parameters`` holds a checkpoint, and no data."""
        parameter_suffixes = tuple(f"{name}']" for name in parameters if self.before_load is not None)
        checkpoint_variables = {
            diff.path.partition("[")[0] for diff in differences if diff.path.endswith(parameter_suffixes)
        }

        def is_data(diff: VariableDifference) -> bool:
            variable, _, _ = diff.path.removeprefix("the length of ").partition("[")
            if variable in checkpoint_variables:
                return False
            if isinstance(diff.saved, Description) and isinstance(diff.live, Description):
                is_array = diff.saved.startswith(("a tensor", "an array"))
                return is_array or (diff.is_user_code and diff.saved == diff.live)
            if diff.path.startswith("the length of"):
                return self.classify(diff) == "setting"
            with contextlib.suppress(OSError, ValueError):
                return self.classify(diff) == "name" and os.stat(diff.live).st_mtime < job_began_s  # noqa: PTH116
            return False

        return [diff for diff in differences if diff.is_from_setup and is_data(diff)]

    def _is_changed_argument(self, value: object) -> bool:
        return any(value == argument.live for argument in self.changed_arguments)

    def _is_process_specific(self, diff: VariableDifference) -> bool:
        old = diff.saved
        new = diff.live
        if new is MISSING:  # the first round of a loop has made it, such as a function
            return not str(old).startswith(("a tensor", "an array"))
        if isinstance(old, Description):
            is_scalar_tensor = old.startswith(("a tensor [] ", "a tensor [1] "))
            return is_scalar_tensor and "time" in diff.path.rpartition(".")[2]
        if type(old) is not type(new) or type(old) is bool:
            return False

        if (old, new) in self.process_id_pairs:
            is_distinctive = min(len(str(old)), len(str(new))) >= MIN_DISTINCTIVE_LENGTH
            if is_distinctive or not self.is_new_job:
                return True
            return bool(re.search(r"(?i)life|gen|restart|attempt|resum", diff.path))
        if type(old) is str:
            return any(
                type(old_id) is str and len(old_id) >= MIN_DISTINCTIVE_LENGTH and old.replace(old_id, new_id) == new
                for old_id, new_id in self.process_id_pairs
            )

        is_address_or_time = any(
            low < old < high and low < new < high
            for low, high in (_ADDRESS_RANGE, _UNIX_TIME_RANGE_S, _UNIX_TIME_RANGE_MS)
        )
        if type(old) is float:
            if TIME_NAME_PATTERN.search(diff.path):
                return True
            if diff.path.endswith("delta") and old != round(old, 9):
                return True  # nobody types such a delta
        return is_address_or_time and "seed" not in diff.path.lower()

    def is_from_user_checkpoint(self, name: object, old: object, new: object) -> bool:
        """Return whether a value comes from the program's own checkpoint, which the snapshot replaces. In a new
        job it may be a new setting too, unless it was that of a start without a checkpoint."""
        if self.before_load is None or type(old) is str:
            return False
        is_number = type(new) in (int, float, bool)
        if is_number and ((name, new) in self.before_load or self._is_changed_argument(new)):
            return False
        if type(new) is int and re.search(r"(?i)life|generation|restart|attempt|pid|port|rank|world", str(name)):
            return False
        return not self.is_new_job or old in _INITIAL_VALUES


def _are_output_names(old: str, new: str) -> bool:
    """Return whether two strings look like paths, or both contain a timestamp or a random id."""
    if "/" in old or os.path.lexists(old) or os.path.lexists(new):
        return True
    return bool(_TIMESTAMP_OR_ID.search(old) and _TIMESTAMP_OR_ID.search(new))
