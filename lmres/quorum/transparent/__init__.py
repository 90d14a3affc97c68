"""Quorum mode for unchanged programs: attach a worker to the quorum, and patch torch to use its process groups."""
