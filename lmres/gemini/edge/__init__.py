"""Deprecated import paths of lmres 0.1."""
