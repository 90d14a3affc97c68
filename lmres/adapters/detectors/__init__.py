"""The detectors that run in a worker, as listeners of its steps."""
