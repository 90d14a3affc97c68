"""The lighthouse: a standalone store server for replicas that run without lmres agents."""
