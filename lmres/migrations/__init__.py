"""Convert what earlier releases have stored while it is read, so that all other code sees only the current formats.

This module imports nothing: an agent must not import torch, and a worker loads ``legacy`` only if it needs it.
"""
