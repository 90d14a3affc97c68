"""Collectives between replicas that survive the loss of a replica."""
