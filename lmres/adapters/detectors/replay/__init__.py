"""Detect silent data corruption: recompute modules on generated inputs, so that ranks can compare the results."""
