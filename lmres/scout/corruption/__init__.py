"""Decide whether a mismatch between replicas is corruption, and who is at fault. This package does no I/O.

The vaults, and in quorum mode the workers, collect the digests. They and the planner carry the verdicts out.
"""
