"""The interface between an agent and its workers. Both import this package, and neither imports the other.

- ``messages``: the messages that a worker and its agent exchange.
- ``page``: the layout of the shared memory in which a worker publishes its progress.
- ``environment`` and ``settings``: the configuration that the agent passes to a new worker.
- ``modules``: the list of a program's imports, for the fork server.
- ``files``: files and buffers that a worker writes and the agent reads.
- ``outputs``: the program's output files, which the agent keeps across a restart and the workers put back.
- ``code``: the job's own copies of the program's files.
- ``referenced_env``: the environment variables that a program's files refer to.

A worker imports ``page``, ``environment``, ``files`` and ``code`` before any user code, so they must not import slow
modules.
"""
