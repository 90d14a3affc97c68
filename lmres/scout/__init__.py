"""Fault detection: classify worker failures, and locate hangs, stragglers, corruption and unhealthy hosts."""
