"""What an agent and its workers share. Neither imports the other.

- ``messages``: what a worker reports on its channel, and what the agent answers.
- ``page``: the layout of the shared memory in which a worker records its progress.
- ``environment`` and ``settings``: what the agent gives a worker at its start.
- ``modules``: the list of a program's imports, for the fork server.
- ``files``: files and buffers that a worker writes and the agent reads.

A worker loads ``page``, ``environment`` and ``files`` before anything of the user, so they import nothing slow.
"""
