"""Decide when a worker is hung, and which rank blocks the others. Pure."""
