"""Classify the values in which this process's setup differs from the setup of the captured process.

Only values that the training loop had not modified are considered.

=========== ========================================================================== ==============================
category    value                                                                      consequence
=========== ========================================================================== ==============================
``process`` one that is known to vary between starts, or that belongs to a library     none
``name``    a path, or a generated string with a timestamp or a random id              the outputs have a new path
``loaded``  any other difference, if either setup has loaded a user checkpoint         none
``setting`` any other value in the user's code, or a number from the command line      the user may have changed it
=========== ========================================================================== ==============================

The category chooses how to restore. What a new job reports is decided by ``edited_values``, from evidence: whether the
program's inputs have changed, and whether a value is written in them. A value is known to vary if it is an id of the
process, an address or a clock reading, if the source computes it from a clock, or if it has differed between two starts
with the same inputs.
"""

import contextlib
import functools
import math
import os
import re
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Any, Literal

import torch

from lmres.adapters.capture.nested import MISSING
from lmres.adapters.schema.metadata import SetupMetadata
from lmres.adapters.variables.difference import Description, VariableDifference
from lmres.adapters.variables.nodes import Kind, reachable_nodes
from lmres.adapters.variables.walk import WalkResult
from lmres.adapters.variables.withheld import is_withheld
from lmres.autoresume.program import process
from lmres.autoresume.program.clock_analysis import ClockAnalyzer
from lmres.autoresume.program.program_text import ProgramText
from lmres.autoresume.resume.comparing.edit import Edit, setting_name
from lmres.system.file_clock import times_of

ChangeCategory = Literal["process", "name", "loaded", "setting"]
_TIMESTAMP_OR_ID = re.compile(r"\d{3}|[0-9a-f]{8}|\d+[-_:]\d+")
_LAST_NAME = re.compile(r"(\w+)\W*$")
_INITIAL_VALUES = (None, 0, -1, math.inf, -math.inf)
MIN_DISTINCTIVE_LENGTH = 4
"""Minimum number of characters for a process identifier to be recognized by its value alone."""
MAX_VARYING = 64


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
        new_inputs: The program's inputs if they may differ from those of the captured process, otherwise None.
        varying: The locations that are known to vary between starts.
        undone: The (old, new) values that stem from a newer user checkpoint whose steps are repeated.
    """

    old_setup: SetupMetadata
    new_setup: SetupMetadata
    before_load: Collection[tuple[str, object]] | None
    is_new_job: bool
    edit: Edit | None = None
    new_inputs: ProgramText | None = None
    varying: set[str] = field(default_factory=set)
    undone: set[tuple[object, object]] = field(default_factory=set)

    @property
    def expects_new_settings(self) -> bool:
        """Whether the user may have changed settings since the snapshot."""
        return self.is_new_job or self.edit is not None

    @property
    def may_stem_from_checkpoint(self) -> bool:
        """Whether a user checkpoint can explain a difference, because one of the two setups has loaded it.

        The checkpoint of the captured setup may be gone, for example because a killed worker was overwriting it.
        """
        return self.before_load is not None or (self.old_setup.has_loaded and not self.expects_new_settings)

    @property
    def has_comparable_settings(self) -> bool:
        """Whether a different setting counts as the user's choice.

        Within one job, a setup that loads a user checkpoint may derive its settings from the step at which it starts.
        """
        return self.is_new_job or not self.may_stem_from_checkpoint

    @property
    def may_change_loop_length(self) -> bool:
        """Whether a new end of the outermost loop is a setting, rather than an effect of a user checkpoint."""
        if self.has_comparable_settings:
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
        if type(old) is type(new) is str and self._are_output_names(old, new):
            if (old, new) in self.process_id_pairs:
                return "process"
            return "name"
        if self.is_edited(diff.path, old, new):
            return "setting"
        if not diff.is_user_code or self._varies(diff):
            return "process"
        if self.may_stem_from_checkpoint:
            return "loaded"
        return "setting"

    def select(self, differences: Iterable[VariableDifference], category: ChangeCategory) -> list[VariableDifference]:
        """Return the differences of one category, among the values that the loop had not modified."""
        return [diff for diff in differences if diff.is_from_setup and self.classify(diff) == category]

    def find_measured(self, differences: Iterable[VariableDifference], walk: WalkResult) -> None:
        """Add the floats and scalar tensors that the program computes from a clock to ``varying``."""
        analyzer = None
        timestamps = functools.cache(lambda: _timestamp_tensors(walk))
        for diff in self.select(differences, "setting"):
            live = diff.live
            is_scalar = isinstance(live, Description) and live.kind == "tensor" and live.is_scalar and live.has_hash
            if is_scalar and diff.path in timestamps():
                self.varying.add(diff.path)
                continue
            name = _LAST_NAME.search(re.sub(r"\[\d+\]", "", diff.path))
            if name and (is_scalar or type(diff.live) is float) and not self._is_written(diff.live):
                analyzer = analyzer or ClockAnalyzer(sys._getframe(), walk)
                if analyzer.is_measured(name[1]) or analyzer.is_measured(f".{name[1]}"):
                    self.varying.add(diff.path)

    def edited_values(self, differences: Iterable[VariableDifference]) -> list[VariableDifference]:
        """Return the differences of a new job that come from the user, and so lower the level.

        With the same inputs as before, a plain value that differs is noise.
        """

        def is_edited(diff: VariableDifference) -> bool:
            category = self.classify(diff)
            if category == "setting":
                return is_data(diff) or self.new_inputs is not None
            return category != "name" and self._is_written(diff.live) and not self._varies(diff)

        return [diff for diff in differences if diff.is_from_setup and is_edited(diff)]

    def other_values(self, differences: Collection[VariableDifference]) -> list[VariableDifference]:
        """Return the plain values that differ, and are neither edited nor known to vary nor names of outputs."""
        edited = {diff.path for diff in self.edited_values(differences)}
        return [
            diff
            for diff in differences
            if diff.is_from_setup
            and diff.path not in edited
            and type(diff.live) in (int, float, bool, str)
            and (self.new_inputs is not None or diff.is_user_code)
            and self.classify(diff) in ("setting", "process")
            and not self._varies(diff)
        ]

    def other_names(self, differences: Iterable[VariableDifference]) -> list[VariableDifference]:
        """Return the paths and generated names in the user's code that differ and are not known to vary."""
        names = (diff for diff in self.select(differences, "name") if diff.is_user_code)
        # Without the old value, only an edit of the inputs tells a new name from a generated one.
        known = (diff for diff in names if not is_withheld(diff.saved) or self.new_inputs is not None)
        return [diff for diff in known if not self._varies(diff)]

    def overwritten_values(self, differences: Iterable[VariableDifference]) -> list[VariableDifference]:
        """Return the floats that are taken for state of a user checkpoint, although an edit may explain them."""
        return [
            diff
            for diff in self.select(differences, "loaded")
            if type(diff.live) is float
            and self._is_written(diff.live)
            and self.is_from_user_checkpoint(diff.path, diff.saved, diff.live)
        ]

    def undo_loaded_numbers(self, differences: Iterable[VariableDifference]) -> None:
        """Let the snapshot overwrite the numbers that a user checkpoint explains, also in a new job."""
        for diff in self.select(differences, "loaded"):
            is_number = type(diff.saved) in (int, float, bool) and type(diff.live) in (int, float, bool)
            if is_number and not self._is_written(diff.live):
                self.undone.add((diff.saved, diff.live))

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

        def is_other_data(diff: VariableDifference) -> bool:
            variable, _, _ = (diff.container or diff.path).partition("[")
            if variable in checkpoint_variables:
                return False
            if isinstance(diff.saved, Description) and isinstance(diff.live, Description):
                return diff.saved.is_array or (diff.is_user_code and diff.saved == diff.live)
            if diff.container:
                return self.classify(diff) == "setting"
            with contextlib.suppress(OSError, ValueError):
                is_name = self.classify(diff) == "name"
                return is_name and times_of(diff.live, follow_symlinks=True).modified_s < job_began_s
            return False

        return [diff for diff in differences if diff.is_from_setup and is_other_data(diff)]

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

    def _is_written(self, value: object) -> bool:
        """Return whether the inputs have changed, and contain this value."""
        return self.new_inputs is not None and self.new_inputs.contains(value)

    def _are_output_names(self, old: str, new: str) -> bool:
        """Return whether two strings are paths on this host, or were generated with a timestamp or a random id."""
        if is_withheld(old):
            old = new
        if any(text.startswith("/") or "://" in text or os.path.lexists(text.partition("/")[0]) for text in (old, new)):
            return True
        if self._is_written(new):
            return False
        return "/" in old or bool(_TIMESTAMP_OR_ID.search(old) and _TIMESTAMP_OR_ID.search(new))

    def _varies(self, diff: VariableDifference) -> bool:
        """Return whether a value is known to differ between starts, like an id, an address or a timestamp."""
        old = diff.saved
        new = diff.live
        if new is MISSING:  # created by the first iteration of a loop, for example a function
            return not (isinstance(old, Description) and old.is_array)
        if type(old) is not type(new) or type(old) is bool:
            return False

        if (old, new) in self.process_id_pairs:
            if min(len(str(old)), len(str(new))) >= MIN_DISTINCTIVE_LENGTH or self.new_inputs is None:
                return True
            if (str(old), str(new)) == (self.old_setup.life.get("pid"), self.new_setup.life.get("pid")):
                return not self._is_written(new)  # pids are small in a container
            # A small number may match by chance, so the program must name the environment variable that has it.
            names = (name for name, value in self.new_setup.life.items() if value == str(new) and name.isupper())
            return any(self._is_written(name) for name in names if self.old_setup.life.get(name) == str(old))
        if type(old) is str:
            return (diff.path in self.varying and not self._is_written(new)) or any(
                type(old_id) is str and len(old_id) >= MIN_DISTINCTIVE_LENGTH and old.replace(old_id, new_id) == new
                for old_id, new_id in self.process_id_pairs
            )

        if self._is_written(new):
            return False
        if diff.path in self.varying or type(new) not in (int, float):
            return diff.path in self.varying
        return (type(new) is int and process.is_address(new)) or process.is_clock_reading(new)

    def is_from_user_checkpoint(self, name: object, old: object, new: object) -> bool:
        """Return whether a changed value came from a user checkpoint, so that the snapshot should overwrite it.

        In a new job or an update, the value could also be a new setting. There it counts only if the old value is
        typical of a start without a checkpoint, such as 0 or None.
        """
        if not self.may_stem_from_checkpoint or type(old) is str:
            return False
        is_number = type(new) in (int, float, bool)
        if is_number and ((name, new) in (self.before_load or ()) or self._is_changed_argument(new)):
            return False
        if type(new) is int and re.search(r"(?i)life|generation|restart|attempt|pid|port|rank|world", str(name)):
            return False
        return not self.expects_new_settings or old in _INITIAL_VALUES or (is_number and (old, new) in self.undone)


def _timestamp_tensors(walk: WalkResult) -> set[str]:
    """Return the paths of the tensors that hold one clock reading, such as a start time that the ranks agree on."""
    node_ids = set()
    for node, obj in zip(walk.graph, walk.objects, strict=True):
        is_scalar = node.kind is Kind.TENSOR and type(obj) is torch.Tensor and obj.numel() == 1
        if is_scalar and obj.dtype in (torch.float64, torch.int64) and process.is_clock_reading(obj.item()):
            node_ids.add(id(node))
    return {path for path, node in reachable_nodes(walk.graph, [0]) if id(node) in node_ids}


def is_data(diff: VariableDifference) -> bool:
    """Return whether a difference is in an object or in the length of a container, rather than in a plain value."""
    return isinstance(diff.saved, Description) or bool(diff.container)
