"""Runs the ``lmres`` command as ``python -m lmres``, for when its script is not on the PATH."""

import sys

from lmres.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
