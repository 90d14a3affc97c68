"""Detectors for failures that do not crash a worker: hangs, stragglers and unhealthy hosts."""
