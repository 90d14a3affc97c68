"""How often a resume is attempted, which the planner and the workers must agree on."""

MAX_FAILURES = 3
"""The number of consecutive failed resumes after which the snapshot is abandoned."""


def is_last_attempt(failures: int) -> bool:
    """Return whether the attempt that follows this number of failed resumes is the last one."""
    return failures >= MAX_FAILURES - 1
