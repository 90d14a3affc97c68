"""Identify the files of a dataset by their relative names and their contents, wherever a host keeps them.

Each host may have its own copy under another scratch path, and two copies under one path may differ. The cost is
bounded for any number of files: of a huge list only a sample of the names is hashed, and only parts of a sample of the
files are read. The sample grows in stages while time is left, and two processes compare the stages that both have read.
"""

import itertools
import os
import stat
import time
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from pathlib import PurePath
from typing import Any, NamedTuple

import xxhash
from torch.utils.data import Dataset

MAX_SETS = 16
MAX_NAMES = 1 << 18
"""Up to this length, a list is identified by all its names in any order. A longer one is sampled by position."""
MAX_FOLDER_ENTRIES = 4096
STAGES = (16, 32, 64, 128, 256, 512, 1024)
"""The number of files that have been read at the end of each stage."""
USUAL_S = 0.25
"""After this time, no set is read beyond ``USUAL_FILES``."""
USUAL_FILES = 128
MAX_S = 2.0
BLOCK_BYTES = 16 << 10
"""A file is hashed by its size and three blocks: its first, its middle and its last."""
MIN_DATA_FILES = 9
"""A shorter list that no dataset holds may name logs or other outputs."""
_SAMPLED_NAMES = 4096
_MAX_FIELDS = 16
_PATH_TYPES = (str, bytes, PurePath)
_MAX_PATH_CHARS = 1024


class FileSet(NamedTuple):
    """The files that one list of the setup names, or one file or folder that a dataset names.

    Attributes:
        root: The folder that contains all of them, or the single file.
        names: A digest of their number and their names below ``root``.
        contents: A digest for each stage.
        suffix: The extension of the first file.
        is_data: Whether the training is known to read these files, so that other contents are other data.
    """

    root: str
    names: int
    contents: Sequence[int]
    suffix: str
    is_data: bool

    def has_same_contents(self, other: "FileSet") -> bool:
        return all(own == theirs for own, theirs in zip(self.contents, other.contents, strict=False))


def find_file_sets(objects: Sequence[Any]) -> list[FileSet]:
    """Describe the files that the setup's objects name. What a dataset holds comes first."""
    start_s = time.monotonic()
    datasets = (obj for obj in objects if issubclass(type(obj), Dataset) and type(obj).__dictoffset__)
    held = [value for dataset in datasets for value in object.__getattribute__(dataset, "__dict__").values()]
    held_ids = set(map(id, held))
    lists = (obj for obj in objects if (type(obj) in (list, tuple) or is_text_array(obj)) and len(obj) > 1)

    found: dict[tuple[str, int], FileSet] = {}

    def add(root: str, names: Sequence[str], count: int, *, is_data: bool) -> None:
        digest = xxhash.xxh3_64_intdigest("\0".join(names).encode(errors="surrogatepass"), seed=count)
        if names and (root, digest) not in found and (contents := _hash_files(root, names, start_s)):
            suffix = PurePath(names[0] or root).suffix
            found[root, digest] = FileSet(root, digest, contents, suffix, is_data)

    def has_room() -> bool:
        return len(found) < MAX_SETS and time.monotonic() - start_s < MAX_S

    for items in sorted(lists, key=lambda items: (id(items) not in held_ids, -len(items))):
        if not has_room():
            break
        for paths in _path_columns(items):
            root = os.path.commonprefix(paths).rpartition("/")[0]  # noqa: RUF071 (cut to a whole folder)
            names = sorted(path[len(root) + 1 :] for path in paths) if root else sorted(paths)
            add(root, names, len(items), is_data=id(items) in held_ids or len(items) >= MIN_DATA_FILES)

    for path in filter(None, map(_as_path, held)):
        is_covered = any(f"{root}/".startswith(f"{path}/") for root, _ in found)
        if has_room() and not is_covered:
            names = [""] if _is_file(path) else _list_folder(path)
            add(path, names, len(names), is_data=False)
    return list(found.values())


def is_text_array(obj: Any) -> bool:
    """Return whether an object is a NumPy vector of strings, as a dataset keeps to spare its workers a copy."""
    return type(obj).__name__ == "ndarray" and obj.ndim == 1 and obj.dtype.kind in "US"


def match_file_sets(earlier: Iterable[FileSet], current: Iterable[FileSet]) -> list[tuple[FileSet, FileSet]]:
    """Pair the sets of two processes that have the same relative names, in the order in which they were found."""
    by_names: dict[int, deque[FileSet]] = defaultdict(deque)
    for files in earlier:
        by_names[files.names].append(files)
    return [(by_names[files.names].popleft(), files) for files in current if by_names[files.names]]


def with_other_contents(earlier: Iterable[FileSet], current: Iterable[FileSet]) -> list[FileSet]:
    """Return the current sets of data that have the names of an earlier one, but not its contents."""
    return [new for old, new in match_file_sets(earlier, current) if new.is_data and not new.has_same_contents(old)]


def describe_other_contents(earlier: Iterable[FileSet], current: Iterable[FileSet]) -> dict[str, str]:
    """Describe each set of data that has other contents, by a key that is the same on all ranks."""
    changed = with_other_contents(earlier, current)
    return {key_of(files): f"the files in {files.root or '.'} have other contents" for files in changed}


def key_of(files: FileSet) -> str:
    return f"files {files.names:x}"


def _as_path(value: Any) -> str:
    """Return a value as a path without a final slash, or an empty string if it cannot be one."""
    if not issubclass(type(value), _PATH_TYPES):
        return ""
    text = str(os.fsdecode(value if isinstance(value, PurePath) else value[: _MAX_PATH_CHARS + 1]))
    return text.rstrip("/") if len(text) <= _MAX_PATH_CHARS else ""


def _is_file(path: str) -> bool:
    return ("/" in path or "." in path) and os.path.isfile(path)  # noqa: PTH113


def _fields(item: Any) -> dict[object, object]:
    """Return the places of a list's item at which a path may be: the item itself, or the parts of a record."""
    if issubclass(type(item), _PATH_TYPES):
        return {None: item}
    if issubclass(type(item), (tuple, list)):
        return dict(enumerate(item[:_MAX_FIELDS]))
    return dict(itertools.islice(dict.items(item), _MAX_FIELDS)) if issubclass(type(item), dict) else {}


def _path_columns(items: Sequence[Any]) -> Iterator[list[str]]:
    """Yield the paths of a list of files or, for records such as ``(path, label)``, those of each field with files."""
    last = _fields(items[-1])
    for key, value in _fields(items[0]).items():
        ends = _as_path(value), _as_path(last.get(key))
        if not (all(ends) and all(map(_is_file, ends))):
            continue
        sample = items if len(items) <= MAX_NAMES else items[:: len(items) // _SAMPLED_NAMES]
        paths = [_as_path(item if key is None else _fields(item).get(key)) for item in sample]
        if all(paths):
            yield paths


def _list_folder(folder: str) -> list[str]:
    """Return the relative names of all files below a folder, or none if there are too many or it cannot be read."""
    names = []
    pending = [""]
    room = MAX_FOLDER_ENTRIES
    try:
        for prefix in pending:  # the list grows during the loop
            with os.scandir(f"{folder}/{prefix}") as entries:
                for entry in itertools.islice(entries, room):
                    room -= 1
                    if entry.is_dir():
                        pending.append(f"{prefix}{entry.name}/")
                    else:
                        names.append(prefix + entry.name)
            if not room:
                return []
    except (OSError, ValueError):  # most strings are no folder
        return []
    return sorted(names)


def _hash_files(root: str, names: Sequence[str], start_s: float) -> list[int]:
    """Return the digests of the stages for which there was time. Each stage is spread over the whole list."""
    count = min(len(names), STAGES[-1])
    bits = count.bit_length()
    order = sorted(range(count), key=lambda position: f"{position:0{bits}b}"[::-1])
    digests: list[int] = []
    for start, stop in itertools.pairwise((0, *STAGES)):
        limit_s = MAX_S if stop <= USUAL_FILES else USUAL_S
        hasher = xxhash.xxh3_64()
        for position in order[start:stop]:
            if time.monotonic() - start_s > limit_s:
                return digests
            name = names[position * len(names) // count]
            hasher.update(_read_sample("/".join(filter(None, (root, name)))))
        digests.append(hasher.intdigest())
        if stop >= count:
            break
    return digests


def _read_sample(path: str) -> bytes:
    """Return a file's size and some of its bytes. A file that cannot be read differs from any that can."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except (OSError, ValueError):
        return b"missing"
    try:
        status = os.fstat(descriptor)
        size = status.st_size
        if not stat.S_ISREG(status.st_mode):
            return b"special"
        if size <= 3 * BLOCK_BYTES:
            return b"%d " % size + os.pread(descriptor, size, 0)
        offsets = (0, size // 2, size - BLOCK_BYTES)
        return b"%d " % size + b"".join(os.pread(descriptor, BLOCK_BYTES, offset) for offset in offsets)
    except OSError:
        return b"unreadable"
    finally:
        os.close(descriptor)
