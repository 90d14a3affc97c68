"""``python -m fakecuda PROGRAM [ARGUMENT...]``: run a program that was written for the CPU on the simulated device.

This file also works as a script, for launchers that need one.
"""

import runpy
import sys
from pathlib import Path

if not sys.argv[1:]:
    sys.exit(__doc__)
del sys.argv[0]
sys.path[0] = str(Path(sys.argv[0]).absolute().parent)
sys.path.append(str(Path(__file__).absolute().parents[1]))

from fakecuda import porting  # noqa: E402

porting.install()
program_globals = runpy.run_path(sys.argv[0], run_name="__main__")  # they must live until the process ends
