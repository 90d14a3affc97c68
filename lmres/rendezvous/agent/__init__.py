"""The agent's runtime: collects this node's reports, runs the control cycles, and executes their commands."""
