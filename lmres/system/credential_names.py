"""Decide from a name, such as that of a variable, an option or a header, whether its value is a credential.

The last word of a name says what the value is:

* ``PGPASSWORD`` and ``--api-key`` hold a credential, whatever the value looks like.
* ``--token-file`` and ``pad_token`` hold none.
* ``--reward-key`` and ``TOKEN_HUB`` may hold either, so the value decides: ``val/score`` is a setting.

A worker uses this module during other imports (``lmres.link.modules``), so it imports nothing, not even ``re``.
"""

MIN_CHARS = 8
"""A shorter value may occur by chance, so it is a credential only under a name that leaves no doubt."""

_ENDINGS = (
    *("password", "passwords", "passwd", "pwd", "passphrase", "secret", "secrets", "token", "credential"),
    *("credentials", "creds", "authorization", "cookie", "cookies", "webhook", "connectionstring", "sshpass"),
)
"""These also count at the end of a longer word, as in ``PGPASSWORD``."""
_KEY_KINDS = (
    *("api", "access", "auth", "secret", "private", "license", "account", "subscription", "app", "master"),
    *("encryption", "signing", "wandb", "comet", "neptune", "openai", "hf"),
)
_CREDENTIAL_ENDINGS = (*_ENDINGS, *(kind + key for kind in _KEY_KINDS for key in ("key", "keys")))
_AMBIGUOUS_WORDS = frozenset({"pw", "pat", "sig", "signature", "sas", "jwt", "bearer", "dsn", "headers"})
_STEMS = ("pass", "pwd", "secret", "token", "cred", "auth", "cookie", "webhook", "connection", "key")
_DATA_WORDS = frozenset(
    {"pad", "eos", "bos", "unk", "sep", "cls", "mask", "special", "start", "end", "stop", "next", "per", "text"}
    | {"image", "caption", "label", "input", "output", "target", "sample", "metric", "sort", "cache", "primary"}
    | {"partition", "public", "forward", "backward"}
)
"""Before ``token``, ``key`` or ``pass``, these words give it another meaning."""
_REFERENCE_WORDS = frozenset({"file", "path", "dir", "name", "type", "column", "columns", "field"})
_SWITCH_WORDS = frozenset({"use", "no", "is", "has", "with", "enable", "disable"})
_NON_VALUES = frozenset({"", "none", "null", "true", "false", "0", "1"})
_SEPARATORS = str.maketrans(dict.fromkeys("_./,:()[]<>|*", " "))
_DIGITS = "0123456789"
_MAX_WORD_CHARS = 15
_MAX_INDEX_DIGITS = 6


def suggests_credential(name: str) -> bool:
    """Return whether a name has a word for a credential anywhere. Words such as a bare ``key`` do not count."""
    if not any(map(name.lower().__contains__, _STEMS)):  # a program may have millions of dict keys
        return False
    words = _words(name)
    return any(_ends_with_credential(words[:count]) for count in range(1, len(words) + 1))


def is_credential(name: str, value: str) -> bool:
    """Return whether a value under this name is a credential, unless it is a path."""
    words = _words(name)
    if not words or words[-1] in _REFERENCE_WORDS or value.lower() in _NON_VALUES:
        return False
    if name in ("PWD", "OLDPWD") and value.startswith("/"):
        return False
    if words[-1] in ("token", "key", "pass") and _DATA_WORDS.intersection(words[-2:]):
        return False
    if (_ends_with_credential(words) or words[-1] == "pass") and words[0] not in _SWITCH_WORDS:
        return True
    if len(value) >= MIN_CHARS and words[-1] != "id" and any(word.endswith(("password", "secret")) for word in words):
        return True
    is_ambiguous = any(word in _AMBIGUOUS_WORDS or word.endswith(("key", "pass")) for word in words)
    return (is_ambiguous or suggests_credential(name)) and not _reads_as_setting(value)


def _words(name: str) -> list[str]:
    """Split ``HF_TOKEN``, ``--api-key2`` or ``accountKey`` into words in lower case."""
    letters = []
    previous = ""
    for char in name:
        if char.isupper() and previous.islower():
            letters.append(" ")
        letters.append(char if char.isalpha() else " ")
        previous = char
    return "".join(letters).lower().split()


def _ends_with_credential(words: list[str]) -> bool:
    if words[-1] in ("key", "keys", "string"):
        return "".join(words[-2:]).endswith(_CREDENTIAL_ENDINGS)
    return words[-1] == "auth" or words[-1].endswith(_CREDENTIAL_ENDINGS)


def _reads_as_setting(value: str) -> bool:
    """Return whether a value is short, a number, or consists of words, as ``layers.0.weight`` and ``<|eot|>`` do."""
    if len(value) < MIN_CHARS:
        return True
    if not value.strip(_DIGITS + "_.,e+-"):
        return "." in value or len(value) <= _MAX_WORD_CHARS
    return "://" not in value and all(map(_is_word, value.translate(_SEPARATORS).split()))


def _is_word(part: str) -> bool:
    """Return whether a text is a word, an index, or both, as ``conv2`` is."""
    letters = part.rstrip(_DIGITS)
    if len(letters) > _MAX_WORD_CHARS or len(part) - len(letters) > _MAX_INDEX_DIGITS:
        return False
    return letters in ("", "-") or (letters.isalpha() and sum(map(str.isupper, letters)) <= 2)
