"""Undo what a run's repeated code does to the files that the same run has written. Both facts are observed.

1. A worker sees the program's file operations through Python's audit events (``events``). It notes what the loop writes
   (``recorder``) in a ``journal``, which each snapshot stores.
2. When a repeated setup is about to delete, truncate or replace a file of the journal, the worker moves that file into
   its ``stash`` (``guard``). A command cannot be observed, so the files are linked there while it runs.
3. The end of the setup empties the stash (``put_back``). If it has chosen ``new_paths``, the files follow.
4. What lost steps have appended to a file is cut off before the program reads it (``appends``), and their
   ``renames`` are undone before they are repeated. If the program continues from a newer checkpoint of its own, no
   step is lost, and the ``cuts`` are put back.

The worker drives this from ``adapters.snapshots.outputs``. The agent passes the journals between hosts, and steps in
before an entry script and after a killed setup (``rendezvous.agent.outputs``). No lock or listing is shared by hosts.
"""
