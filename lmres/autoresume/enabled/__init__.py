"""Implement ``lmres.enable``, which saves and restores checkpoints in a program that runs without an agent."""
