"""Recognize credentials, and remove them from text that is stored, shown or sent.

``redact`` is the one filter for the text that leaves a worker: its messages to the agent, its traceback, and the lines
of its output that lmres quotes. It removes

* the login and the query of a URL, and what ``credential_forms`` finds, such as ``password=...``, and
* every other occurrence of what these rules find in this process's environment and arguments, and of the values that
  ``remember`` was given.

Paths are kept. A crashing worker imports this module, so it needs only the standard library. Libraries for this job
either scan source files (detect-secrets) or know fewer names (oslo.utils), and take over 0.1 s to import.
"""

import contextlib
import functools
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable

from lmres.system import credential_names
from lmres.system.credential_forms import MIN_TOKEN_CHARS, URL_LOGIN, URL_QUERY, find_credentials, random_tokens
from lmres.system.credential_names import MIN_CHARS

MIN_WORD_CHARS = 4
"""A known credential below ``MIN_CHARS`` is removed only as a whole word. One below this length is not searched for."""
REDACTED = "[redacted]"
_MAX_REMEMBERED = 1024
_CUT_MARGIN_CHARS = 4096
_URL_WITH_LOGIN_OR_QUERY = re.compile(r"://\S*[@?]")
_remembered = deque[str](maxlen=_MAX_REMEMBERED)

suggests_credential = functools.lru_cache(maxsize=4096)(credential_names.suggests_credential)


class PathRecognizer:
    """Recognizes paths by their first component, which costs no access to the file system for each string."""

    def __init__(self) -> None:
        self._entries: dict[str, Collection[str]] = {}

    def is_path(self, text: str) -> bool:
        folder = "/" if text.startswith("/") else "."
        first, separator, _ = text.lstrip("/").partition("/")
        if separator and first in (".", "..", "~"):
            return True
        if folder not in self._entries:
            self._entries[folder] = ()
            with contextlib.suppress(OSError):  # the working directory may be deleted or unreadable
                self._entries[folder] = set(os.listdir(folder))  # noqa: PTH208
        return first in self._entries[folder]


def job_credentials() -> set[str]:
    """Return the credentials in this process's environment and arguments. Some may be paths."""
    settings = list(os.environ.copy().items())
    arguments = [argument for argument in sys.argv if isinstance(argument, str)]
    for previous, argument in zip(["", *arguments], arguments, strict=False):
        is_option_value = previous.startswith("-") and "=" not in previous and not argument.startswith("--")
        settings += [(previous if is_option_value else "", argument), ("", f"{previous} {argument}")]
        name, equals, value = argument.partition("=")
        if equals:
            settings.append((name, value))
    return {credential for name, value in settings for credential in credentials_of_setting(name, value)}


@functools.lru_cache(maxsize=4096)
def credentials_of_setting(name: str, value: str) -> frozenset[str]:
    """Return a value if it is a credential, and the credentials within it, which a program may print separately."""
    found = {value[start:end] for start, end in find_credentials(value)}
    for url_login in URL_LOGIN.findall(value):
        user, _, password = url_login.partition(":")
        found.add(password)
        if len(user) >= MIN_TOKEN_CHARS and not password:
            found.add(user)
    if credential_names.is_credential(name, value):
        found.add(value)
        if login := re.fullmatch(r"[\w.@-]+:([^/\s]\S*)", value):  # USER:PASSWORD
            found.add(login[1])
    return frozenset(part for credential in found for part in _with_parts(credential) if part)


def _with_parts(credential: str) -> list[str]:
    """Return a credential, its long lines, the tokens in it, and its last segment if it is a URL or a URL's path."""
    if credential.startswith(("/", ".", "~")):
        return [credential]
    parts = [*map(str.strip, credential.splitlines()), *random_tokens(credential)]
    parts.append(credential.partition("?")[0].rstrip("/").rpartition("/")[2])
    return [credential, *(part for part in parts if len(part) >= MIN_TOKEN_CHARS)]


def remember(credentials: Iterable[str]) -> None:
    """Let ``redact`` also remove these values, which were found among the program's variables."""
    _remembered.extend([text for text in credentials if text not in _remembered])


def remembered() -> list[str]:
    return list(_remembered)


def known_credentials() -> set[str]:
    """Return the values that ``redact`` searches for, unless they are paths."""
    values = {*job_credentials(), *remembered()}
    return {spelling for value in values if len(value) >= MIN_WORD_CHARS for spelling in _spellings(value)}


@functools.lru_cache(maxsize=2 * _MAX_REMEMBERED)
def _spellings(value: str) -> frozenset[str]:
    """Return a value as it is, and as a URL, ``repr``, JSON and a shell's trace write it."""
    if re.fullmatch(r"[\w.-]+", value, re.ASCII):
        return frozenset({value})
    import json  # most credentials need neither import
    from urllib.parse import quote, unquote

    in_urls = [quote(value, safe=safe, errors="replace") for safe in ("", "/")]
    escaped = [repr(value)[1:-1], json.dumps(value)[1:-1], value.replace("'", "'\\''")]
    return frozenset(text for text in (value, unquote(value), *in_urls, *escaped) if len(text) >= MIN_WORD_CHARS)


def must_not_be_shown(name: str, value: object) -> bool:
    """Return whether a message must omit a value, because of its name, its form or its origin in the environment."""
    if type(value) is not str:
        return False
    from_environment = set(os.environ.values())
    if suggests_credential(name) or value in from_environment or _URL_WITH_LOGIN_OR_QUERY.search(value):
        return True
    paths = PathRecognizer()
    parts = (text for text in (*from_environment, *remembered()) if len(text) >= MIN_CHARS and text in value)
    return not all(map(paths.is_path, parts))


def join_ends(redacted_start: str, note: str, redacted_end: str) -> str:
    """Join the two ends of a long text. A credential that a cut has split is not recognized, so margins are dropped."""
    return redacted_start[:-_CUT_MARGIN_CHARS] + note + redacted_end[_CUT_MARGIN_CHARS:]


def redact(text: str) -> str:
    """Return the text with ``REDACTED`` in place of each credential."""
    if len(text) < MIN_CHARS:
        return text
    paths = PathRecognizer()
    for value in sorted(known_credentials(), key=len, reverse=True):
        if value in text and not paths.is_path(value):
            if len(value) >= MIN_CHARS:
                text = text.replace(value, REDACTED)
            else:
                text = re.sub(rf"(?<!\w){re.escape(value)}(?!\w)", REDACTED, text)
    for pattern in (URL_LOGIN, URL_QUERY):
        text = pattern.sub(REDACTED, text)

    pieces = []
    position = 0
    for start, end in sorted(find_credentials(text)):
        if start < position:  # two rules have found the same value
            position = max(position, end)
        elif not text.startswith(REDACTED, start) and not paths.is_path(text[start:end]):
            pieces += [text[position:start], REDACTED]
            position = end
    return "".join(pieces) + text[position:]


def redact_json(value: object, redact_text: Callable[[str], str], *, with_keys: bool) -> object:
    """Filter each string of a JSON value, because the encoded form may escape a part of a credential.

    Args:
        value: Strings, other scalars, and dicts, lists and tuples of them.
        redact_text: ``redact``, or a function that builds on it.
        with_keys: Whether to filter the keys too. A record that is decoded again needs them unchanged.
    """
    if isinstance(value, str):
        return redact_text(value)
    if isinstance(value, dict):
        keys = [redact_text(str(key)) for key in value] if with_keys else list(value)
        items = [redact_json(item, redact_text, with_keys=with_keys) for item in value.values()]
        return dict(zip(keys, items, strict=True))
    if isinstance(value, (list, tuple)):
        return [redact_json(item, redact_text, with_keys=with_keys) for item in value]
    return value
