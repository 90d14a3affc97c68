"""List the installed modules that a worker has imported.

After its first steps a worker has imported all that its program needs. The agent then lets its fork server import the
same modules in the same order (``lmres.adapters.bootstrap.preimport``). The program's own modules are never included:
these are all modules outside the standard library and the site folders.

The list also tells what belongs to the program. ``$NAME=CHECKSUM`` is an environment variable that has changed since
the program began; a module that reads it when it is imported cannot be imported in advance. ``!NAME`` is a module of
the program; an installed one of that name must not be imported in its place.
"""

from __future__ import annotations

import os
import re
import site
import sys
import zlib

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from importlib.machinery import ModuleSpec

SET = "$"
OWN = "!"
"""Begin the names of environment variables and modules of the program itself."""
MAX_NAMES = 8000
MAX_NAMES_BYTES = 1 << 20
MAX_PACKED_BYTES = 45 * 1024
"""In base64, that fits into a message."""
MAX_MESSAGE_BYTES = 4 << 20
"""Between an agent and its fork server."""
ALL_NAMES = "(all names)"
"""In place of a variable's name, when an import lists the variables instead of reading one."""
_NAME = re.compile(r"\$\w+=\w*|!?[^\W\d]\w*(\.[^\W\d]\w*)*")


class Places:
    """The folders of the standard library, of installed packages, and of this package."""

    def __init__(self) -> None:
        library = os.path.dirname(os.path.abspath(os.__file__))  # noqa: PTH100, PTH120 (no pathlib in a worker)
        ours = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))  # noqa: PTH100, PTH120
        self.site = [folder for folder in site.getsitepackages() if os.path.isdir(folder)]  # noqa: PTH112
        if site.ENABLE_USER_SITE:
            self.site.append(site.getusersitepackages())
        self.site += [folder for folder in sys.path if folder not in self.site and _has_packages(folder)]
        self.library = _prefixes([library])
        self._known = _prefixes([library, ours, *self.site])

    def has(self, spec: ModuleSpec) -> bool:
        """Return whether the module of this spec is installed, not part of the program."""
        origin = spec.origin
        if isinstance(origin, str) and origin not in ("built-in", "frozen", "namespace"):
            return origin.startswith(self._known)
        # The module is built in, frozen, loaded by its package's own loader, or a package without a file.
        where = [str(folder) for folder in spec.submodule_search_locations or ()]
        return all(folder.startswith(self._known) for folder in where)


def _has_packages(folder: str) -> bool:
    """Return whether packages were installed in this folder, as with ``pip install --target`` and PYTHONPATH."""
    try:
        return any(name.endswith(".dist-info") for name in os.listdir(folder or "."))  # noqa: PTH208
    except OSError:
        return False


def _prefixes(folders: list[str]) -> tuple[str, ...]:
    paths = {form.rstrip(os.sep) + os.sep for folder in folders for form in (folder, os.path.realpath(folder))}
    return tuple(sorted(paths))


def imported() -> list[str]:
    """Return the program's own modules, as ``!NAME``, and the installed ones in the order of their first import."""
    places = Places()
    installed, own = [], []
    for name, module in list(sys.modules.items()):
        spec = getattr(module, "__dict__", {}).get("__spec__")  # getattr(module, ...) could make a lazy module import
        if spec is None or spec.name != name or name.partition(".")[0] in ("lmres", "__main__", "sitecustomize"):
            continue
        if places.has(spec):
            installed.append(name)
        elif "." not in name:
            own.append(OWN + name)
    return (own + installed)[:MAX_NAMES]


def variables_set(before: Mapping[str, str]) -> list[str]:
    """Return the environment variables that have changed since ``before``, with a checksum of each value."""
    now = dict(os.environ)
    changed = (name for name in sorted(before.keys() | now.keys()) if before.get(name) != now.get(name))
    return [f"{SET}{name}={zlib.crc32(os.fsencode(now[name])) if name in now else ''}" for name in changed]


def pack(names: Sequence[str]) -> bytes:
    """Compress names. The result is empty if it would be too long to be sent."""
    packed = zlib.compress(" ".join(names).encode())
    return packed if len(packed) <= MAX_PACKED_BYTES else b""


def unpack(packed: bytes) -> tuple[str, ...]:
    """Return the names that ``pack`` has compressed; empty if the bytes are invalid."""
    try:
        names = zlib.decompressobj().decompress(packed, MAX_NAMES_BYTES).decode("utf-8").split(" ")
    except (ValueError, zlib.error):
        return ()
    return tuple(name for name in names if _NAME.fullmatch(name))


def file_stamp(path: str) -> list[int] | None:
    """Return modification time (ns), size and inode; None if the file does not exist."""
    try:
        status = os.stat(path)  # noqa: PTH116
    except OSError:
        return None
    return [status.st_mtime_ns, status.st_size, status.st_ino]
