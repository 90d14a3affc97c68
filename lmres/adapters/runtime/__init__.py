"""The bottom of a worker: its connection to the agent, its count of steps, and its signals."""
