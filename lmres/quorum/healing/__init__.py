"""Bring a new replica to the state of the others."""
