"""Decide whether a host is healthy enough for training. Only the ``probes`` subpackage does I/O."""
