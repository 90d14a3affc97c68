"""Read a path that a user has given: in the policy, in ``--rdzv-conf``, to ``lmres.enable`` or on the command line.

* ``$NAME``, ``${NAME}`` and a leading ``~`` are expanded. A variable that is unset or empty is an error: without it,
  ``$SCRATCH/ck`` would be another folder. ``$$`` is one ``$``.
* A URL is no path, also after pathlib has made ``s3:/bucket`` of it. Only ``file://`` names a local one. A directory
  for snapshots may be a URL (``storage_url``).
* Files under the unexpanded name are never passed over. Version 0.1 wrote to folders named ``$SCRATCH`` and ``s3:``.
"""

import contextlib
import os
import re
from pathlib import Path
from urllib.parse import unquote

from lmres.errors import ConfigError
from lmres.policy.messages import format_value
from lmres.system import storage_url

_DOLLAR = re.compile(r"\$(?:\$|(\w+)|\{(\w+)\}|[{(])", re.ASCII)
_URL = re.compile(r"(?:\w+::)*([A-Za-z][A-Za-z0-9+.-]+):/")
_FILE_URL = re.compile(r"file:(?://(?:localhost)?(?=/)|(?=/[^/]))(.*)", re.IGNORECASE)


def local_path(given: str | os.PathLike[str], *, what: str, to_read: bool = False) -> str:
    """Return the path that is meant. ``what`` names the setting in messages. Raises ConfigError.

    If something exists under exactly the given name, it is taken if the path is only ``to_read``. Otherwise a folder
    with files under that name is an error, since the run would begin again without them.
    """
    text = os.fspath(given)
    if to_read and os.path.lexists(text):
        return text
    return _expand_path(text, what, allows_url=False)


def path_or_url(given: str | os.PathLike[str], *, what: str) -> str:
    """Like ``local_path``, but a URL is returned in its one spelling."""
    return _expand_path(os.fspath(given), what, allows_url=True)


def resolve_directory(given: str | os.PathLike[str], *, what: str, to_read: bool = False) -> str:
    """Return a directory for snapshots as any process of this host can use it: an absolute path, or a URL whose back
    end is installed. Raises ConfigError."""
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
    except ValueError as error:
        raise ConfigError(f"{what}: found {display_text}; {error}{existing_files_hint(text)}") from None

    if path != text or storage_url.is_url(path):
        hint = existing_files_hint(text)
        if hint:
            raise ConfigError(f"{what}: found {display_text}, which means {path}{hint}")
    return path


def escape_dollars(path: str) -> str:
    """Return the text that ``local_path`` reads as this path."""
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


def existing_files_hint(text: str) -> str:
    """Return the end of a message if a folder with files has exactly this name."""
    with contextlib.suppress(OSError, ValueError):
        if any(Path(text).iterdir()):
            folder = Path(text).absolute()
            return (
                f". The folder {folder} contains files, possibly from an earlier run: move them to the intended "
                f"folder, or keep using them with the path {escape_dollars(str(folder))}"
            )
    return ""
