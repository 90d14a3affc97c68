"""Classify the values in which this process's setup differs from the setup of the captured process.

Only values that the training loop had not modified are considered.

=========== ========================================================================== ==============================
category    value                                                                      consequence
=========== ========================================================================== ==============================
``process`` a process id, port, generation, timestamp or memory address                none
``name``    a path, or a string that contains a timestamp or a random id               the outputs have a new path
``loaded``  any other difference after the program has loaded a user checkpoint        none
``setting`` any other value in the user's code, or a number from the command line      the user may have changed it
=========== ========================================================================== ==============================
"""

import contextlib
import math
import os
import re
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Any, Literal

from lmres.adapters.program.process import TIME_NAME_PATTERN
from lmres.adapters.resume.edit import Edit, setting_name
from lmres.adapters.snapshots.captured import SetupMetadata
from lmres.adapters.variables.compare import Description, VariableDifference
from lmres.adapters.variables.frames import MISSING
from lmres.adapters.variables.withheld import is_withheld

ChangeCategory = Literal["process", "name", "loaded", "setting"]
_TIMESTAMP_OR_ID = re.compile(r"\d{3}|[0-9a-f]{8}|\d+[-_:]\d+")
_ADDRESS_RANGE = (1 << 44, 1 << 63)
_UNIX_TIME_RANGE_S = (1.5e9, 4e9)
_UNIX_TIME_RANGE_MS = (1.5e12, 4e12)
_INITIAL_VALUES = (None, 0, -1, math.inf, -math.inf)
MIN_DISTINCTIVE_LENGTH = 4
"""Minimum number of characters for a process identifier to be recognized by its value alone."""


@dataclass(frozen=True, slots=True)
class SetupChanges:
    """Classifies the differences between two setups of a program.

    Attributes:
        old_setup: The metadata of the captured process's setup.
        new_setup: The metadata of this process's setup.
        before_load: The (name, value) pairs of the plain variables when the program began to load a user checkpoint.
            None if it has not loaded one.
        is_new_job: Whether an earlier job took the snapshot.
        edit: What ``lmres update`` has changed, or None if this resume is no update.
    """

    old_setup: SetupMetadata
    new_setup: SetupMetadata
    before_load: Collection[tuple[str, object]] | None
    is_new_job: bool
    edit: Edit | None = None

    @property
    def expects_new_settings(self) -> bool:
        """Whether the user may have changed settings since the snapshot."""
        return self.is_new_job or self.edit is not None

    @property
    def may_change_loop_length(self) -> bool:
        """Whether a new end of the outermost loop is a setting, rather than an effect of a user checkpoint."""
        if self.is_new_job or self.before_load is None:
            return True
        return self.edit is not None and (self.edit.replaces_numbers or bool(self.changed_arguments))

    @property
    def process_id_pairs(self) -> list[tuple[Any, Any]]:
        """The (old, new) pairs of the values that identify a process, as strings and, if numeric, as integers."""
        old_ids = self.old_setup.life
        new_ids = self.new_setup.life
        texts = [
            (old_ids[key], new_ids[key]) for key in old_ids.keys() & new_ids.keys() if old_ids[key] != new_ids[key]
        ]
        numbers = [(int(old), int(new)) for old, new in texts if old.isdigit() and new.isdigit()]
        return [*texts, *numbers]

    def with_old_process_ids(self, text: str) -> str:
        """Return what a string of this process would have been in the captured process."""
        for old_id, new_id in self.process_id_pairs:
            if type(old_id) is str and min(len(old_id), len(new_id)) >= MIN_DISTINCTIVE_LENGTH:
                text = text.replace(new_id, old_id)
        return text

    @property
    def changed_arguments(self) -> list[VariableDifference]:
        """The numeric command-line arguments that have changed."""
        old = self.old_setup.numbers
        new = self.new_setup.numbers
        return [VariableDifference(key, old.get(key, MISSING), new[key]) for key in new if old.get(key) != new[key]]

    def has_read_resume_step(self, differences: Collection[VariableDifference]) -> bool:
        """Return whether a variable holds the value of ``LMRES_RESUME_STEP``.

        Such a program may start its loop at that step, like a program that loads a user checkpoint.
        """
        old_step = int(self.old_setup.life.get("LMRES_RESUME_STEP") or 0)
        new_step = int(self.new_setup.life.get("LMRES_RESUME_STEP") or 0)
        if old_step == new_step:
            return False

        step_pairs = ((old_step, new_step), (old_step + 1, new_step + 1))
        return any((diff.saved, diff.live) in step_pairs for diff in differences if diff.is_from_setup)

    def classify(self, diff: VariableDifference) -> ChangeCategory:
        """Return the category of a difference, as defined in the module docstring."""
        old = diff.saved
        new = diff.live
        if type(new) in (int, float) and self._is_changed_argument(new):
            return "setting"
        if type(old) is type(new) is str and _are_output_names(old, new):
            if (old, new) in self.process_id_pairs:
                return "process"
            return "name"
        if self.is_edited(diff.path, old, new):
            return "setting"
        if not diff.is_user_code or self._is_process_specific(diff):
            return "process"
        if self.before_load is not None:
            return "loaded"
        return "setting"

    def select(self, differences: Iterable[VariableDifference], category: ChangeCategory) -> list[VariableDifference]:
        """Return the differences of one category, among the values that the loop had not modified."""
        return [diff for diff in differences if diff.is_from_setup and self.classify(diff) == category]

    def data_changes(
        self, differences: Collection[VariableDifference], job_began_s: float, parameters: Iterable[str]
    ) -> list[VariableDifference]:
        """Return the differences that indicate different training data: in its values, its length or its path.

        Args:
            differences: The differences between the captured and the live variables.
            job_began_s: The Unix time at which this job started. A changed path counts only if its file is older.
            parameters: The models' parameter names. A variable with such keys holds a checkpoint and is ignored.
        """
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

    def is_edited(self, path: object, old: object, new: object) -> bool:
        """Return whether this resume is an update whose edit or command line accounts for a changed value."""
        if self.edit is None or new is MISSING:
            return False
        if type(new) is bool:
            options = (argument.partition("=")[0] for argument in sys.argv[1:])
            if setting_name(path) in map(setting_name, options):
                return True
        return self.edit.explains(path, old, new)

    def _is_changed_argument(self, value: object) -> bool:
        return any(value == argument.live for argument in self.changed_arguments)

    def _is_process_specific(self, diff: VariableDifference) -> bool:
        """Return whether a value is expected to differ between processes, like an id, an address or a timestamp."""
        old = diff.saved
        new = diff.live
        if new is MISSING:  # created by the first iteration of a loop, for example a function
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
                return True  # a delta with this many digits was measured, not configured
        return is_address_or_time and "seed" not in diff.path.lower()

    def is_from_user_checkpoint(self, name: object, old: object, new: object) -> bool:
        """Return whether a changed value came from a user checkpoint, so that the snapshot should overwrite it.

        In a new job or an update, the value could also be a new setting. There it counts only if the old value is
        typical of a start without a checkpoint, such as 0 or None.
        """
        if self.before_load is None or type(old) is str:
            return False
        is_number = type(new) in (int, float, bool)
        if is_number and ((name, new) in self.before_load or self._is_changed_argument(new)):
            return False
        if type(new) is int and re.search(r"(?i)life|generation|restart|attempt|pid|port|rank|world", str(name)):
            return False
        return not self.expects_new_settings or old in _INITIAL_VALUES


def _are_output_names(old: str, new: str) -> bool:
    """Return whether two strings look like paths, or both contain a timestamp or a random id."""
    if is_withheld(old):
        old = new
    if "/" in old or os.path.lexists(old) or os.path.lexists(new):
        return True
    return bool(_TIMESTAMP_OR_ID.search(old) and _TIMESTAMP_OR_ID.search(new))
