"""Check the behavior of CUDA, NCCL and torch that worker code relies on, and that only real hardware can confirm.

``table`` lists the assumptions. Each has a function of the same name, which raises if the assumption is false. The
functions test the order of events, never a duration.
"""
