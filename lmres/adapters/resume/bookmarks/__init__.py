"""Bring data loaders to their position without fetching. The README of ``resume`` has the rules."""
