"""``lmres doctor`` and its checks."""
