"""Expand and validate paths from the policy, ``--rdzv-conf``, ``lmres.enable`` and the command line.

* ``$NAME``, ``${NAME}`` and a leading ``~`` are expanded, and ``$$`` is a literal ``$``. An unset or empty variable is
  an error, because ``$SCRATCH/ck`` would silently point to a different folder.
* A URL is never treated as a local path, even after pathlib has collapsed it to ``s3:/bucket``. The exception is
  ``file://``. A checkpoint directory may be a URL (see ``storage_url``).
* Existing files under the unexpanded name are never silently ignored.
"""

import os
import re
from pathlib import Path
from urllib.parse import unquote

from lmres.errors import ConfigError
from lmres.migrations.locations import reject_literal_folder
from lmres.policy.messages import format_value
from lmres.system import storage_url

_DOLLAR = re.compile(r"\$(?:\$|(\w+)|\{(\w+)\}|[{(])", re.ASCII)
_URL = re.compile(r"(?:\w+::)*([A-Za-z][A-Za-z0-9+.-]+):/")
_SURROGATE = re.compile("[\ud800-\udfff]")
_FILE_URL = re.compile(r"file:(?://(?:localhost)?(?=/)|(?=/[^/]))(.*)", re.IGNORECASE)


def local_path(given: str | os.PathLike[str], *, what: str, to_read: bool = False) -> str:
    """Expand a user-supplied path that must refer to the local file system.

    Args:
        given: The path as the user wrote it.
        what: The name of the setting in error messages.
        to_read: Whether the path is only read. If so, a path that exists literally is returned unexpanded.

    Raises:
        ConfigError: If the path cannot be expanded or is a remote URL. Also if the expansion would bypass a non-empty
            folder with the literal name, because the run would start over without those files.
    """
    text = os.fspath(given)
    if to_read and os.path.lexists(text):
        return text
    return _expand_path(text, what, allows_url=False)


def path_or_url(given: str | os.PathLike[str], *, what: str) -> str:
    """Expand a user-supplied path like ``local_path``, but also accept a storage URL and return it normalized."""
    return _expand_path(os.fspath(given), what, allows_url=True)


def resolve_directory(given: str | os.PathLike[str], *, what: str, to_read: bool = False) -> str:
    """Resolve a checkpoint directory to an absolute path or a URL that any process on this host can use.

    Args:
        given: The path or URL as the user wrote it.
        what: The name of the setting in error messages.
        to_read: Whether the directory is only read. If so, a path that exists literally is not expanded.

    Raises:
        ConfigError: If the location is invalid, or the URL's storage backend is not installed.
    """
    location = os.fspath(given)
    exists_literally = to_read and "://" not in location and os.path.lexists(given)
    if not exists_literally:
        location = path_or_url(given, what=what)

    if not storage_url.is_url(location):
        return str(Path(location).absolute())
    if missing := storage_url.missing_backend_message(location):
        raise ConfigError(f"{what}: found {location}; {missing}")
    return location


def _expand_path(text: str, what: str, *, allows_url: bool) -> str:
    if storage_url.may_contain_secret(text):
        display_text = "a URL that is not shown, since it may hold a secret"
    else:
        display_text = format_value(text)
    try:
        path = os.path.expanduser(_DOLLAR.sub(_expand_variable, text))  # noqa: PTH111 - pathlib would change a URL
        if path.startswith("~"):
            raise ValueError(f"cannot find the home folder {path.partition('/')[0]} on this host; use an absolute path")
        if file_url := _FILE_URL.fullmatch(path):
            path = unquote(file_url[1])
        elif allows_url:
            path = storage_url.normalize_url(path) or path
        elif url := _URL.match(path):
            allowed = "a path on this host, such as the folder where the storage is mounted"
            raise ValueError(f"a URL ({url[1]}://) is not supported; allowed: {allowed}")
        if allows_url and _SURROGATE.search(path):  # a checkpoint directory is part of the records that hosts exchange
            raise ValueError("the path is not valid UTF-8; rename the folder, or give a symbolic link to it")
    except ValueError as error:
        problem = f"{what}: found {display_text}; {error}"
        reject_literal_folder(text, problem)
        raise ConfigError(problem) from None

    if path != text or storage_url.is_url(path):
        reject_literal_folder(text, f"{what}: found {display_text}, which means {path}")
    return path


def escape_dollars(path: str) -> str:
    """Escape each ``$`` in a path, so that ``local_path`` does not expand it as a variable."""
    return path.replace("$", "$$")


def _expand_variable(match: re.Match[str]) -> str:
    if match[0] == "$$":
        return "$"
    name = match[1] or match[2]
    if name is None:
        raise ValueError("invalid variable syntax; allowed: variables as $NAME or ${NAME}, and $$ for a literal $")
    if not os.environ.get(name):
        state = "empty" if name in os.environ else "not set"
        raise ValueError(
            f"the environment variable {name} is {state}; export it (also when checking this setting outside the "
            "job), or write $$ for a literal $"
        )
    return os.environ[name]
