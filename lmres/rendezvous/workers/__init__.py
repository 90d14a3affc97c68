"""Start, watch, stop and clean up the worker processes, below torch's own agent loop.

torch starts a worker, polls its exit code ten times a second and reacts to it. This package hides the exit code from
torch until the recovery plan has decided what to do. The parts:

- ``process``: a ``Popen`` whose ``poll`` returns the exit code only when torch may see it, and its reports.
- ``progress``: a shared memory page in which a worker records its steps, its phase and its collectives.
- ``stacks``: reads the stack of a worker's main thread without the worker's cooperation.
- ``monitor``: starts the workers for torch; a thread sees their exits and reports immediately.
- ``wrapped`` and ``admission``: attach the process that trains below a wrapper, such as a shell script.
- ``stop``: sends SIGTERM, waits for the grace period, then kills the whole process tree.
- ``device_memory``: waits until the driver has freed the GPU memory of the stopped workers.
- ``guardian`` and ``guardian_main``: a small process that cleans up when the agent itself is killed or frozen.
- ``proctree``: finds the processes that belong to a worker, and kills no others.
- ``warm_start`` and ``warm_fit``: a process that has imported the program's modules, and forks workers in a moment.

This file imports nothing, so that each part can be imported without the others.
"""
