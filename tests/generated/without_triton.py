"""Importing this imports torch's compiler as if Triton were not installed. For the processes that ``Runner`` forks.

The layers have Triton, which no generated program uses. A forked process that has it collects all inherited objects at
its exit, and that takes longer than the program.
"""

import importlib
import sys

sys.modules["triton"] = None  # type: ignore[assignment]
importlib.import_module("torch._dynamo")
del sys.modules["triton"]
