"""``lmres report``: find a run on this host, and write one archive about it for a bug report."""
