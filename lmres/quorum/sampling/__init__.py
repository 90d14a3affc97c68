"""Assign samples to replicas, so that each is trained once."""
