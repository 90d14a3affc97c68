"""Take snapshots of the running program.

This package decides when a worker takes a snapshot and what the snapshot contains. ``adapters.capture`` serializes the
tensors.
"""
