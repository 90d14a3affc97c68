"""Counts the steps of a training program, and passes their events to the components of the worker."""
