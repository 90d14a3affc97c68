"""Quorum membership: commit membership epochs to the store, and detect dead replicas by their heartbeats."""
