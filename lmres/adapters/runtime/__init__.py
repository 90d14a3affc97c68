"""Basic services inside a worker: the connection to its agent, step counting and signal handling."""
