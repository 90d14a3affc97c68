"""Commit the epochs, and notice dead replicas."""
