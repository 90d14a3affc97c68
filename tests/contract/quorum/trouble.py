"""Harms one replica at an exact moment. ``TROUBLE`` is ``SLOT MODULE:CLASS.METHOD CALL ACTION``.

At that call of the method, the process in this slot ``dies``, ``fails`` with an error, ``sleeps`` for two seconds,
``kills`` the process of slot 2, or ``stops`` sending optimizer steps. This happens once in a run.
"""

from __future__ import annotations

import itertools
import json
import os
import pkgutil
import signal
import sys
import time
from pathlib import Path
from typing import Any


def deaths() -> int:
    """Return how many processes die of it."""
    return int(os.environ.get("TROUBLE", "").endswith(("dies", "kills")))


def install(out: Path, slot: int) -> None:
    victim, _, rest = os.environ.get("TROUBLE", "").partition(" ")
    if victim != str(slot):
        return
    name, call, action = rest.split()
    owner, _, method = name.rpartition(".")
    kind = pkgutil.resolve_name(f"lmres.quorum.healing.{owner}")
    original, calls = getattr(kind, method), itertools.count(1)
    done = os.open(out / "trouble", os.O_CREAT | os.O_WRONLY)

    def harmed(*args: Any, **settings: Any) -> Any:
        if next(calls) == int(call) and not os.fstat(done).st_size:
            os.write(done, action.encode())
            if action == "dies":
                os.kill(os.getpid(), signal.SIGKILL)
            if action == "kills":
                os.kill(json.loads((out / "2.jsonl").read_text().splitlines()[0])["pid"], signal.SIGKILL)
            if action == "stops":
                sys.modules["lmres.quorum.healing.updates"].repeatable_parts = lambda *given: {}  # type: ignore[attr-defined]
            if action == "fails":
                raise MemoryError("planted")
            if action == "sleeps":
                time.sleep(2)
        return original(*args, **settings)

    setattr(kind, method, harmed)
