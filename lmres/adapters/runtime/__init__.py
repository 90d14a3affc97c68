"""The bottom of a worker: its link to the agent, its progress page, and its import hooks."""
