"""``python -m lmres``: the ``lmres`` command, where its script is not on the PATH."""

import sys

from lmres.cli.main import main

if __name__ == "__main__":
    sys.exit(main())
