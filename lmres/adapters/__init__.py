"""The parts of lmres that run inside a worker process, alongside the user's program."""
