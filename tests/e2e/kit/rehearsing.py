"""A ``torchrun`` for ``lmres rehearse`` whose agents are forked into the run's namespace, which saves the imports."""

import contextlib
import os
import sys
import tempfile

from tests.e2e.kit.forked import MOUNTS_VARIABLE, start_python
from tests.e2e.kit.relay import Relay


@contextlib.contextmanager
def forked_torchrun(folder, start=start_python, python=sys.executable):
    """Write the command into a new folder, and yield the option that ``lmres rehearse`` needs with it.

    A forked process must have the helper's temporary directory instead of the run's, so its files are ignored there.
    """

    def start_agent(arguments, env, *outputs, folder):
        del env["TMPDIR"]
        helpers = {name: value for name, value in os.environ.items() if name == "TMPDIR"}
        return start(arguments, env | helpers, *outputs, folder=folder)

    with contextlib.closing(Relay(start_agent)) as relay:
        folder.mkdir()
        (folder / "torchrun").write_text(f'#!/bin/sh\n{MOUNTS_VARIABLE}=$$ exec {python} {relay.command} "$@"\n')
        (folder / "torchrun").chmod(0o755)
        yield f"--ignore={tempfile.gettempdir()}"
