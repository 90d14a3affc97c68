"""Load lmres into an unchanged worker: a ``sitecustomize`` module at the front of PYTHONPATH.

The agent calls ``bootstrap_env``, and the worker's interpreter then imports ``onpath/sitecustomize.py``. That module
removes its folder from the path, runs the user's own ``sitecustomize``, and attaches to the agent (``attach``) if this
process is the worker itself. Programs that are not Python, and interpreters that ignore PYTHONPATH (``python -I``,
``-E``, ``-S``), run without lmres.

The worker imports this before anything of the user, so this file must not import slow modules.
"""

from __future__ import annotations

import os

ONPATH = os.path.join(os.path.dirname(os.path.abspath(__file__)), "onpath")  # noqa: PTH100, PTH118, PTH120
"""The folder that comes first on the worker's path. (No pathlib: this runs at every worker's start.)"""


def bootstrap_env(env: dict[str, str]) -> dict[str, str]:
    """Return a copy of ``env`` that makes a Python worker attach. The worker later restores the user's PYTHONPATH, so
    its children see the original value."""
    original = env.get("PYTHONPATH", "")
    return {**env, "PYTHONPATH": ONPATH + os.pathsep + original if original else ONPATH}
