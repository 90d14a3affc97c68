"""Vault clients for the agent, for workers, and for readers of other ranks' snapshots."""
