"""Read torchrun's ``--shutdown-timeout``, the seconds from SIGTERM to SIGKILL, if the user has given it.

torch replaces a missing value by its own default before its agent exists, and passes neither to the rendezvous. So the
value is read from the callers on the stack: the parsed arguments of torchrun, or the ``LaunchConfig`` of a program.
"""

from __future__ import annotations

import argparse
import os
import sys
from types import FrameType

from lmres.errors import ConfigError

VARIABLE = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
_TORCHS_DEFAULT_S = 30


def given_shutdown_timeout_s() -> float | None:
    """Return the option's value, else the variable's, else None. Call it from the rendezvous handler's thread.

    Raises ConfigError if the variable is no number of seconds.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if frame.f_code.co_name == "run" and isinstance(args := frame.f_locals.get("args"), argparse.Namespace):
            value = getattr(args, "shutdown_timeout", None)  # older versions of torch have no such option
        elif frame.f_code.co_name == "launch_agent":
            value = getattr(frame.f_locals.get("config"), "shutdown_timeout", None)
            value = None if value == _TORCHS_DEFAULT_S else value
        else:
            value = None
        if value is not None and value >= 0:
            return float(value)
        frame = frame.f_back
    text = os.environ.get(VARIABLE)
    if text is not None and not text.strip().isdecimal():
        raise ConfigError(f"{VARIABLE}: found {text!r}, expected a whole number of seconds, such as 30")
    return float(text) if text is not None else None
