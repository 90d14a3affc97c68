"""Load lmres into an unchanged worker: a ``sitecustomize`` module at the front of PYTHONPATH.

The agent calls ``bootstrap_env``, and each interpreter of the worker then imports ``onpath/sitecustomize.py``. That
module removes its folder from the path, runs the user's own ``sitecustomize``, and attaches to the agent (``attach``):
the worker itself at once, a process below a wrapper when it imports torch. If a wrapper replaces PYTHONPATH,
``lmres.pth``, which is installed beside the package, puts the folder back on the path. Programs that are not Python,
and interpreters that ignore their environment (``python -I``, ``-E``, ``-S``), run without lmres.

The worker imports this before anything of the user, so this file must not import slow modules.
"""

from __future__ import annotations

import os

ONPATH = os.path.join(os.path.dirname(os.path.abspath(__file__)), "onpath")  # noqa: PTH100, PTH118, PTH120
"""The folder that comes first on the worker's path. (No pathlib: this runs at every worker's start.)"""
PTH_VARIABLE = "LMRES_BOOTSTRAP"
"""``ONPATH``, for ``lmres.pth``."""
LINK_VARIABLE = "LMRES_WORKER_LINK"
"""The name of the socket at which a process asks to be attached: ``lmres-AGENT_PID-RANDOM``."""


def bootstrap_env(env: dict[str, str]) -> dict[str, str]:
    """Return a copy of ``env`` that makes a Python worker attach. The attached process restores the user's PYTHONPATH,
    so its children see the original value."""
    original = env.get("PYTHONPATH", "")
    return {**env, "PYTHONPATH": ONPATH + os.pathsep + original if original else ONPATH}
