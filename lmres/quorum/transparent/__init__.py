"""Quorum mode for unchanged programs."""
