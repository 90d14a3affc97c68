"""The versions that an agent registers, and that ``lmres doctor`` compares."""

import os
import platform

from lmres import __version__


def versions() -> dict[str, str]:
    """Return the versions that should be the same on all hosts of a run, named as in ``Member``."""
    import torch  # takes seconds, and most commands do not need it

    # The metadata of a package from PyPI has no "+cu128", so it can not be compared with this version.
    return {
        "lmres": __version__,
        "torch": str(torch.__version__),
        "python": platform.python_version(),
        "kernel": os.uname().release,
    }
