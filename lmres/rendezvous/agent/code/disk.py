"""Compare the files of a version with the disk, and tell edits from the job's own output.

Workers notice what they write through Python. The kernel does not say who else has written a file, so a change by C
code, a subprocess or a credential service can only be recognized by its content.
"""

import os
import re
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from lmres.link.code import CONFIG, LINK_SUFFIX, KeptVersion, digest_of, is_named_by, is_named_config, read_disk

MAX_LISTED = 100
_MAX_LOGGED = 5
_SETTLED_AFTER_S = 2.0
"""File times are coarse, so a file this young can change again without getting a new time."""
_STATE_VALUE = re.compile(
    rb"""(?:^|[{,]\s*)["']?"""
    rb"((?:global_|last_|current_|completed_)(?:steps?|epoch)|step|iter|iteration|epoch(?=\")|latest\w*|last_c\w*p\w*t"
    rb"|(?:\w*access_?|\w*session_?|id_)?token|expiry|expiration|expires_?(?:at|on))"
    rb"""["']?\s*[:=]\s*([^,}\n]*)""",
    re.IGNORECASE | re.MULTILINE,
)
_AMBIGUOUS_KEYS = frozenset({b"step", b"iter", b"iteration", b"epoch"})
"""Keys that are usually counters, but can also be settings."""
_CHECKPOINT_NAME = re.compile(r".*\.(pt|pth|ckpt|safetensors|distcp)|(checkpoint|ckpt|(global_)?step|iter)[-_=]?\d+")


class DiskDigests:
    """Computes the digests of files on the disk, and rereads a file only when its metadata has changed."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[tuple[int, ...], str]] = {}

    def get(self, path: str) -> str:
        """Return a file's digest, or "" if the file cannot be read."""
        if path.endswith(LINK_SUFFIX):
            return _read_digest(path)
        try:
            status = Path(path).stat()
        except OSError:
            return ""
        stamp = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        known_stamp, digest = self._known.get(path, ((), ""))
        if known_stamp != stamp:
            digest = _read_digest(path)
            if time.time() - status.st_ctime > _SETTLED_AFTER_S:
                self._known[path] = (stamp, digest)
        return digest

    def differing(self, version: KeptVersion) -> list[str]:
        """Return the kept files that are changed or missing on the disk."""
        return sorted(path for path, entry in version.kept().items() if self.get(path) != entry.digest)


def _read_digest(path: str) -> str:
    content = read_disk(path)
    if content is None:
        return ""
    return digest_of(content)


def looks_like_output(version: KeptVersion, path: str, command: Sequence[str] = ()) -> bool:
    """Return whether a program, rather than a person, seems to have changed a kept configuration file.

    A file that the workers' ``command`` names, or that is named like a configuration, counts as edited unless only a
    token or an unmistakable counter has changed. Another file is an output if such a value has changed, or if nothing
    but counters and checkpoint names have changed.
    """
    if version.entries[path].kind != CONFIG:
        return False
    new = read_disk(path)
    old = version.read(path)
    if new is None or old is None:
        return False

    changed_keys = {key for key, _ in set(_STATE_VALUE.findall(new)) - set(_STATE_VALUE.findall(old))}
    has_new_state = bool(changed_keys - _AMBIGUOUS_KEYS)
    is_rest_equal = _words_without_state(new) == _words_without_state(old)
    if is_named_config(path) or is_named_by(path, list(command)):
        return has_new_state and is_rest_equal
    if has_new_state or (changed_keys and is_rest_equal):
        return True
    return path.endswith(".json") and is_rest_equal and _words(new) != _words(old)


def _words(content: bytes) -> list[str]:
    return re.findall(r"[\w.=-]+", content.decode(errors="replace"))


def _words_without_state(content: bytes) -> list[str]:
    return [word for word in _words(_STATE_VALUE.sub(rb" \1 ", content)) if not _CHECKPOINT_NAME.fullmatch(word)]


def relative_name(path: str, root: str) -> str:
    """Return the name of a file that holds on all hosts: relative to the job's directory ``root`` if inside it."""
    return path.removeprefix(f"{root}/")


def display_names(paths: Iterable[str], root: str) -> tuple[str, ...]:
    """Return sorted, printable names for files."""
    names = {relative_name(path, root).removesuffix(LINK_SUFFIX) for path in paths}
    return tuple(name if name.isprintable() else repr(os.fsencode(name))[1:] for name in sorted(names))


def describe_files(paths: Iterable[str], root: str) -> str:
    """Return the first names of some files, for a log line."""
    names = display_names(paths, root)
    text = ", ".join(names[:_MAX_LOGGED])
    if len(names) > _MAX_LOGGED:
        text += f" and {len(names) - _MAX_LOGGED} more"
    return text
