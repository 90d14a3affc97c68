"""Decide when a worker is hung, and which rank blocks the rest of the group. This package does no I/O."""
