"""The threads of the agent that watch workers and the host, and feed ``scout``: hangs, stragglers and health."""
