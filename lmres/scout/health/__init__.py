"""Decide whether a host is fit for training. Only ``probes`` reads the host."""
