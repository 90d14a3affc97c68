"""Load lmres into an unchanged worker: a ``sitecustomize`` module at the front of PYTHONPATH.

The agent sets the environment (``lmres.link.environment``), and each interpreter of the worker then imports
``onpath/sitecustomize.py``. That module removes its folder from the path, runs the user's own ``sitecustomize``, and
attaches to the agent (``attach``): the worker itself at once, a process below a wrapper when it imports torch. With
torch, the other parts are installed (``install``). If a wrapper replaces PYTHONPATH,
``lmres.pth``, which is installed beside the package, puts the folder back on the path. Programs that are not Python,
and interpreters that ignore their environment (``python -I``, ``-E``, ``-S``), run without lmres.

Until torch is imported, the worker loads no package but ours, and no slow module of the standard library.
"""
