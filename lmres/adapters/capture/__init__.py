"""Take a snapshot of a PyTorch program's training state, and restore it. See the README.

The modules that need torch import it; this one imports nothing.
"""
