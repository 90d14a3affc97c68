"""Take snapshots of the live program: when, and with which contents. ``capture`` turns the tensors into bytes."""
