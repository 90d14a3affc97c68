"""What framework adapters tell the layer that resumes unchanged programs. The core does not read these collections."""

from collections.abc import Sequence
from types import CodeType

EXCLUDED_MODULES: set[str] = set()
"""Modules whose objects are left out of the program's variables, because they are specific to a process."""
WALKED_ATTRIBUTES: dict[type, Sequence[str]] = {}
"""The only attributes to capture of a framework's class, if the rest is specific to a process or a step."""
INTRA_STEP_FUNCTIONS: set[CodeType] = set()
"""Framework functions whose loops iterate within a single step, such as a pipeline schedule."""
