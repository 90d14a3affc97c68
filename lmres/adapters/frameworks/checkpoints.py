"""No-op functions that keep adapters written for earlier releases working.

A resume seeks to the captured position in the training loop, so the framework need not start from a checkpoint.
"""

from lmres.system.deprecation import deprecate


def saved(engine: object, path: object) -> None:
    """Ignore an adapter's notification that the framework saved a checkpoint."""


def to_begin_with(engine: object) -> None:
    """Return the checkpoint that the framework should start from. Always None, which leaves that to the program."""


deprecate(__name__, "saved", "to_begin_with")
