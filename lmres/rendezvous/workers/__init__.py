"""Start, monitor and stop worker processes on behalf of torch's elastic agent.

torch polls each worker's exit code ten times a second, and reacts as soon as it sees one. This package hides the exit
code from torch until a recovery plan has decided what to do.

- ``process`` wraps a worker in a ``Popen``-like object that can hide its exit, and tracks what the worker reports.
- ``monitor`` starts the workers for torch, and handles their exits and messages immediately in a background thread.
- ``progress`` reads the shared memory page in which a worker records its steps, phase and collectives.
- ``stacks``, ``threads`` and ``output`` read a worker's Python stacks, thread states and last output.
- ``wrapped`` and ``admission`` attach to a training process that runs under a wrapper, such as a shell script.
- ``task_variables`` and ``standard_input`` prepare a worker's environment variables and stdin.
- ``stop`` sends SIGTERM, waits for the grace period, and then kills the whole process tree.
- ``slow_exit`` waits for killed processes while their memory shrinks, or while other nodes are equally slow.
- ``device_memory`` waits until the driver has freed the GPU memory of stopped workers.
- ``guardian`` and ``guardian_main`` run a small process that kills the workers if the agent dies or freezes.
- ``proctree`` finds and kills a worker's descendants without affecting other processes.
- ``warm_start`` and ``fork_safety`` manage the fork server, which preloads the program's imports for fast restarts.

This file imports nothing, so that each module can be imported independently.
"""
