"""Find the environment variables that may configure a program, by scanning its source and configuration files."""

import contextlib
import hashlib
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

MAX_FILE_BYTES = 1 << 20
_MIN_SECRET_CHARS = 16

_NAME_PATTERN = re.compile(r"""(?:["']|\$\{?|env:)([A-Za-z]\w*)\b""")
"""Matches a quoted word, a shell variable, or an OmegaConf ``env:`` interpolation."""
_IGNORED_VARIABLES = re.compile(
    r"(LMRES|LM_RESILIENCY|TORCHELASTIC|PET|MASTER|NCCL|TORCH_NCCL|GLOO|CUDA|OMP|OMPI|PMIX?|XDG|KUBERNETES|SSH)_\w*"
    r"|SLURMD?_(?!ARRAY_TASK_ID|PROCID|NODEID)\w*"
    r"|((LOCAL|GROUP|ROLE|NODE)_)?(RANK|WORLD_SIZE)|HOSTNAME|HOME|USER|PWD|TMPDIR|TERM|PYTHON\w*|(LD_LIBRARY_)?PATH"
    r"|(\w*_)?(TOKEN|SECRET|KEY|PASSWORD|CREDENTIALS?|PORT|JOB_?ID)(_\w*)?"
)
"""Matches secrets, and variables that differ between two launches of the same training run."""


def referenced_env_variables(
    files: Iterable[str], environment: Mapping[str, str], *, with_short_keys: bool = False
) -> dict[str, str]:
    """Return the variables of ``environment`` whose names appear in these files. Missing files are skipped.

    Args:
        files: The files to search.
        environment: The variables.
        with_short_keys: Whether to include a token or a key that is too short for a secret, such as ``PAD_TOKEN_ID``.
    """

    def is_setting(name: str) -> bool:
        is_short_key = bool({"TOKEN", "KEY"} & set(name.split("_"))) and len(environment[name]) < _MIN_SECRET_CHARS
        return (with_short_keys and is_short_key) or not _IGNORED_VARIABLES.fullmatch(name)

    names: set[str] = set()
    for path in map(Path, files):
        with contextlib.suppress(OSError, ValueError):
            if path.is_file():
                with path.open("rb") as file:
                    text = file.read(MAX_FILE_BYTES).decode(errors="replace")
                names.update(_NAME_PATTERN.findall(text))

    prefixes = tuple(name for name in names if name.endswith("_") and len(name) > 2)  # as in startswith("HP_")
    referenced = sorted(name for name in environment if name in names or name.startswith(prefixes))
    return {name: environment[name] for name in referenced if is_setting(name)}


def value_digests(variables: Mapping[str, str]) -> dict[str, str]:
    """Return a short digest of each variable's value, to be stored instead of the value."""
    return {name: hashlib.sha256(os.fsencode(value)).hexdigest()[:8] for name, value in variables.items()}


def changed_names(before: Mapping[str, str], after: Mapping[str, str]) -> list[str]:
    """Return the names that were added, removed or changed."""
    return sorted(name for name in before.keys() | after.keys() if before.get(name) != after.get(name))
