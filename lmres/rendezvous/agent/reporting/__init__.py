"""The agent's user-facing output: events and log lines."""
