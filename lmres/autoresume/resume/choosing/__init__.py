"""Decide whether the snapshot, the program's own checkpoint, or neither continues the training."""
