"""Record a worker's progress on its progress page, the shared memory that the agent reads.

``worker_watch`` writes the page, and ``install`` sets up the hooks. Importing this package has no side effects.
"""
