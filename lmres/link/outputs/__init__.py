"""Keep a program's output files across a restart, whatever its repeated setup does to them.

A setup may clear its output folder from Python, C code, a shell or a wrapper script. None of that has to be prevented:

1. At the end of its setup, a worker records where the program writes, and which files the setup wrote (``record``).
2. Before a restart, the agent finds the files that the run has written there (``search``), and makes a hard link to
   each in a private folder on the same file system (``stash``).
3. At the end of the repeated setup, the workers put back what is missing or was overwritten (``put_back``).

The agent's part is in ``rendezvous.agent.outputs``, and the worker's in ``adapters.snapshots.outputs``.
"""
