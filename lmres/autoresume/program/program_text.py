"""The text that determines a program's settings: its source, its configuration files, its arguments and variables."""

import contextlib
import functools
import os
import re
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

import xxhash

from lmres.adapters.code import session as code_sessions
from lmres.adapters.runtime.call_stack import is_user_file
from lmres.link.code import MAX_FILE_BYTES
from lmres.link.referenced_env import referenced_env_variables

_NUMBER = re.compile(r"(?<![\w.])(?:\d+(?:_\d+)*\.?\d*|\.\d+)(?:[eE][-+]?\d+)?")


class ProgramText:
    """Collects the inputs at the end of the setup, and answers whether a value is written in them.

    Args:
        modules: The globals of the program's modules.
    """

    def __init__(self, modules: Iterable[Mapping[str, object]] = ()) -> None:
        session = code_sessions.current()
        files = (module.get("__file__") for module in modules)
        sources = {file for file in files if type(file) is str and is_user_file(file)}
        self._sources = sorted(sources)
        self._are_configs_known = session is not None
        self._configs = sorted(session.config_paths - set(map(os.path.abspath, sources))) if session is not None else []
        searched = map(code_sessions.pinned_path, [*self._sources, *self._configs])
        variables = referenced_env_variables(searched, os.environ, with_short_keys=True)
        self._words = [*sys.argv[1:], *variables.values()]

    def digest(self) -> str | None:
        """Return a digest of all inputs except the source, or None if it is unknown which files the setup has read."""
        if not self._are_configs_known:
            return None
        parts = [*self._words, *map(_read, self._configs)]
        return xxhash.xxh3_64_hexdigest(os.fsencode("\0".join(parts)))

    def contains(self, value: object) -> bool:
        """Return whether a number, a truth value or a string is written in the inputs."""
        if type(value) is bool:
            return str(value).lower() in self._text.lower()
        if isinstance(value, (int, float)):
            return abs(value) in self._numbers
        return type(value) is str and bool(value) and value in self._text

    @functools.cached_property
    def _text(self) -> str:
        return "\n".join([*self._words, *map(_read, dict.fromkeys([*self._sources, *self._configs]))])

    @functools.cached_property
    def _numbers(self) -> set[float]:
        texts = set(_NUMBER.findall(self._text))
        return {*map(float, texts), *(int(text) for text in texts if text.isdecimal() and len(text) < 100)}


def _read(path: str) -> str:
    with contextlib.suppress(OSError), Path(code_sessions.pinned_path(path)).open("rb") as file:
        return file.read(MAX_FILE_BYTES).decode(errors="replace")
    return ""
