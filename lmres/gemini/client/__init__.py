"""The clients of a vault: one for workers, one for the agent."""
