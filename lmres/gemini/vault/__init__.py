"""The vault process, which keeps the snapshots of a host in memory."""
