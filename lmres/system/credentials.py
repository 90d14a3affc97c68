"""Recognize credentials, and remove them from text that is stored, shown or sent.

``redact`` is the one filter for the text that leaves a worker: its messages to the agent, its traceback, and the lines
of its output that lmres quotes. It removes

* the values of this process's environment variables and arguments whose names suggest a credential, and those that
  ``remember`` was given,
* the login and the query of a URL, and
* a value that follows such a name, as in ``password=...``, ``--api-token ...`` or ``Bearer ...``.

Paths are kept. A crashing worker imports this module, so it needs only the standard library.
"""

import contextlib
import functools
import os
import re
import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator

MIN_CHARS = 8
"""A shorter value is not searched for, because it would also occur by chance."""
REDACTED = "[redacted]"
_MAX_REMEMBERED = 1024
_CUT_MARGIN_CHARS = 4096
_CREDENTIAL_NAME = re.compile(
    r"(?<![a-z])(token|secrets?|pass(word|wd|phrase)s?|credentials?|auth|authorization|cookies?|connection_string"
    r"|(api|access|secret|private|license|account|subscription)[-_]?keys?)(?![a-z])"
)
_CAMEL_CASE = re.compile(r"(?<=[a-z])(?=[A-Z])")
_URL_LOGIN = re.compile(r"(?<=://)[^/\s]+(?=@)")
_URL_WITH_LOGIN_OR_QUERY = re.compile(r"://\S*[@?]")
_QUERY = re.compile(r"(?<=\?)[\w.%-]+=[^\s'\"]*")  # also without a scheme, as urllib3 quotes a URL
_BEARER = re.compile(r"(?i)(?<=\bbearer )[^\s'\"]+")
_NAME = re.compile(r"(?<![\w-])([\w-]{3,64})(?:['\"]?: |['\"]:| = |(?P<equals>=))(?:b?['\"])?(?:Basic |[Tt]oken )?")
_OPTION = re.compile(r"(?<![\w-])--([\w-]{3,64})(?: |['\"], ['\"])(?!-)")  # also as ``subprocess`` quotes a command
_VALUE = re.compile(r"[^\s'\",;&)\]}]+")
_remembered = deque[str](maxlen=_MAX_REMEMBERED)


@functools.lru_cache(maxsize=4096)
def suggests_credential(name: str) -> bool:
    """Return whether the name of a variable, a key or a location suggests that its value is a credential."""
    return _CREDENTIAL_NAME.search(_CAMEL_CASE.sub("_", name).lower()) is not None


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


def environment_credentials() -> Iterator[str]:
    """Yield the values of the environment variables whose names suggest a credential."""
    return (value for name, value in os.environ.copy().items() if suggests_credential(name) or name.endswith("_KEY"))


def _argument_credentials() -> Iterator[str]:
    """Yield the values of ``--NAME VALUE`` and ``NAME=VALUE`` on the command line, if the name suggests one."""
    arguments = [argument for argument in sys.argv if isinstance(argument, str)]
    for argument, following in zip(arguments, [*arguments[1:], ""], strict=False):
        name, equals, value = argument.partition("=")
        if suggests_credential(name) and (equals or (name.startswith("-") and not following.startswith("-"))):
            yield value if equals else following


def remember(credentials: Iterable[str]) -> None:
    """Let ``redact`` also remove these values, which were found among the program's variables."""
    _remembered.extend([text for text in credentials if text not in _remembered])


def remembered() -> list[str]:
    return list(_remembered)


def known_credentials() -> set[str]:
    """Return the values that ``redact`` searches for, unless they are paths."""
    values = {*environment_credentials(), *_argument_credentials(), *remembered()}
    return {value for value in values if len(value) >= MIN_CHARS}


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
            text = text.replace(value, REDACTED)
    for pattern in (_URL_LOGIN, _QUERY, _BEARER):
        text = pattern.sub(REDACTED, text)

    for pattern in (_NAME, _OPTION):
        for name in reversed(list(pattern.finditer(text))):
            value_match = _VALUE.match(text, name.end())
            is_assigned = name.lastgroup == "equals"
            if value_match is not None and _is_credential(name[1], value_match[0], paths, is_assigned=is_assigned):
                text = text[: name.end()] + REDACTED + text[value_match.end() :]
    return text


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


def _is_credential(name: str, value: str, paths: PathRecognizer, *, is_assigned: bool) -> bool:
    """Return whether a value that follows a name is a credential. In prose, a colon often precedes a plain word."""
    is_named = suggests_credential(name) or name.lower().rpartition("-")[2] in ("sig", "signature")
    if (
        not is_named
        or name.lower().replace("-", "_").endswith(("_file", "_path", "_id"))
        or value.startswith(REDACTED[:-1])
    ):
        return False
    return (is_assigned or (len(value) >= MIN_CHARS and not value.isalpha())) and not paths.is_path(value)
