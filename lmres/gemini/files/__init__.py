"""Snapshots in the durable directory."""
