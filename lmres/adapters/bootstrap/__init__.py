"""Load lmres into an unchanged worker through a ``sitecustomize`` module at the front of ``PYTHONPATH``.

The agent sets up the environment (``lmres.link.environment``) so that every Python interpreter in the worker's process
tree imports ``onpath/sitecustomize.py``. That module removes its folder from ``sys.path``, runs the user's
``sitecustomize``, and connects to the agent (``attach``). The worker process connects immediately, and a process
started by a wrapper script connects when it imports torch. The remaining components are installed once torch is
imported (``install``).

If a wrapper overwrites ``PYTHONPATH``, the file ``lmres.pth``, which is installed next to the package, puts the folder
back on the path. Non-Python programs and interpreters that ignore their environment (``python -I``, ``-E``, ``-S``) run
without lmres.

Until torch is imported, lmres loads no third-party package and no slow standard library module.
"""
