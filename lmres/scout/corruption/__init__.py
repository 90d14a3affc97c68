"""Decide whether a mismatch between replicas is corruption, and who is at fault. This package does no I/O."""
