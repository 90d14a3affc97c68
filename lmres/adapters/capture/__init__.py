"""Serialize a PyTorch program's training state into a snapshot, and restore it. The README gives an overview.

This module imports nothing, so importing the package does not import torch.
"""
