"""Captures a program's variables as an object graph, and restores them in another process. See the README."""
