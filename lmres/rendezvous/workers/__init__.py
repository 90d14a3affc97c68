"""Start, watch, stop and clean up the worker processes, below torch's own agent loop.

torch starts a worker, polls its exit code ten times a second and reacts to it. This package hides the exit code from
torch until the recovery plan has decided what to do. The parts:

- ``patch``: the only change to torch. It passes the start of a worker to ``monitor``.
- ``process``: a ``Popen`` whose ``poll`` returns the exit code only when torch may see it.
- ``progress``: a shared memory page in which a worker records its steps, its phase and its collectives.
- ``stacks``: reads the stack of a worker's main thread without the worker's cooperation.
- ``monitor``: a thread that sees exits and reports immediately.
- ``reports``: remembers what a worker has reported about itself (``lmres.link.messages``).
- ``wrapped`` and ``admission``: attach the process that trains below a wrapper, such as a shell script.
- ``stop``: sends SIGTERM, waits for the grace period, then kills the whole process tree.
- ``device_memory``: waits until the driver has freed the GPU memory of the stopped workers.
- ``guardian`` and ``guardian_main``: a small process that cleans up when the agent itself is killed or frozen.
- ``proctree``: finds the processes that belong to a worker, and kills no others.
- ``warm_start``, ``fork_server_link`` and ``warm_fit``: a process that has imported the modules of the program. Workers
  are forked from it, for fast restarts.

This file imports nothing, so that each part can be imported without the others.
"""
