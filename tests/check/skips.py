"""The reasons for which a test can be skipped, as regular expressions. A skip for any other reason is a failure."""

from __future__ import annotations

import re

LISTED = {
    r"^refused: ": "`lmres run` refuses this launch line, which another test of its file expects",
    r"^needs a library of the corpus": "corpus/test_library_units.py runs the test where the library is installed",
    r"^this torch sends objects only as pickles": "it is about newer versions of torch than the pinned one",
    r"has no --shutdown-timeout$": "the same",
    r"^fails on the device without lmres|^its model is not on the device": "this program does not run on a GPU",
}
"""These count as ``skipped``, which a release accepts."""

OF_THE_MACHINE = (
    r"apt-get install|conda|is not installed|was installed without|^could not import",
    r"^needs (the environment|the layer|Python|chromium|a C compiler|\d+ GiB)|^fakecuda changes",
    r"\broot\b|namespace|not (allowed|permitted)|control group|IPv6|^mounts a file system|^cannot cut a real link",
    r"^needs /dev/|required is:",
)
"""The machine lacks a program or a right. These count as ``missing``, and fail the release check and a soak."""


def outcome_of(reason: str) -> str:
    if any(re.search(pattern, reason) for pattern in LISTED):
        return "skipped"
    return "missing" if any(re.search(pattern, reason) for pattern in OF_THE_MACHINE) else "failed"
