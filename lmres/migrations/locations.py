"""Find checkpoints where an earlier release has put them, so that a job never starts over beside them.

======= ================================================================================================================
release difference
======= ================================================================================================================
0.1     expanded no variables and knew no URLs, so it wrote to folders literally named ``$SCRATCH`` and ``s3:``
0.6     read ``directory: none`` as the name of a folder
0.7     used the command's rendezvous id as the run id, with the digest of the command only after a number
======= ================================================================================================================
"""

import contextlib
import re
from pathlib import Path

from lmres.errors import ConfigError

_NO_DIRECTORY = re.compile(r"""^[^#\n]*\bdirectory["']? *:\s*["']?(none)\b""", re.IGNORECASE | re.MULTILINE)


def reject_literal_folder(text: str, problem: str) -> None:
    """Raise ConfigError if a setting whose text does not stand for itself literally names a folder with files.

    Args:
        text: The value as the user wrote it.
        problem: The beginning of the message, which names the setting and says how the value is read.
    """
    has_files = False
    with contextlib.suppress(OSError, ValueError):  # the text names no folder that could have been written to
        has_files = any(Path(text).iterdir())
    if has_files:
        folder = str(Path(text).absolute())
        raise ConfigError(
            f"{problem}. The folder {folder} contains files, possibly from an earlier run: move them to the intended "
            f"folder, or keep using them with the path {folder.replace('$', '$$')}"
        )


def reject_folder_named_none(policy_text: str, what: str) -> None:
    """Apply ``reject_literal_folder`` to a policy without a checkpoint directory. ``what`` names that setting."""
    if match := _NO_DIRECTORY.search(policy_text):
        reject_literal_folder(match[1], f"{what}: found {match[1]}; write null for no folder")


def earlier_run_id(rendezvous_id: str, command_digest: str) -> str:
    """Return the run id that release 0.7 derived for a command. Its checkpoints are continued under that id."""
    if rendezvous_id.isdecimal():
        return f"{rendezvous_id}-{command_digest}"
    return rendezvous_id
