"""List the installed modules that this worker has imported, and report them to the agent.

After its first steps a worker has imported all that its program needs. The agent then lets its fork server import the
same modules in the same order (``preimport``). The program's own modules are never included: these are all modules
outside the standard library and the site folders.

The list also tells what belongs to the program. ``$NAME=CHECKSUM`` is an environment variable that has changed since
the program began; a module that reads it when it is imported cannot be imported in advance. ``!NAME`` is a module of
the program; an installed one of that name must not be imported in its place.
"""

from __future__ import annotations

import os
import re
import site
import sys

from lmres.system.log_output import say

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any

    from lmres.adapters.runtime.agent_link import WorkerSession

SET = "$"
OWN = "!"
"""Begin the names of environment variables and modules of the program itself."""
MAX_NAMES = 8000
MAX_NAMES_BYTES = 1 << 20
MAX_REPORT_BYTES = 60 * 1024  # the agent reads lines of 64 KiB
_NAME = re.compile(r"\$\w+=\w*|!?[^\W\d]\w*(\.[^\W\d]\w*)*")


class Places:
    """The folders of the standard library, of installed packages, and of this package."""

    def __init__(self) -> None:
        library = os.path.dirname(os.path.abspath(os.__file__))  # noqa: PTH100, PTH120 (no pathlib in a worker)
        ours = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))  # noqa: PTH100, PTH120
        self.site = [folder for folder in site.getsitepackages() if os.path.isdir(folder)]  # noqa: PTH112
        if site.ENABLE_USER_SITE:
            self.site.append(site.getusersitepackages())
        self.site += [folder for folder in sys.path if folder not in self.site and _has_packages(folder)]
        self.library = _prefixes([library])
        self._known = _prefixes([library, ours, *self.site])

    def has(self, spec: Any) -> bool:
        """Return whether the module of this ``ModuleSpec`` is installed, not part of the program."""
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
    import zlib

    now = dict(os.environ)
    changed = (name for name in sorted(before.keys() | now.keys()) if before.get(name) != now.get(name))
    return [f"{SET}{name}={zlib.crc32(os.fsencode(now[name])) if name in now else ''}" for name in changed]


def pack(names: Sequence[str]) -> bytes | None:
    """Compress names to base64 of zlib. Return None if the result is too long to be sent."""
    import binascii
    import zlib

    packed = binascii.b2a_base64(zlib.compress(" ".join(names).encode()), newline=False)
    return packed if len(packed) <= MAX_REPORT_BYTES else None


def unpack(text: Any) -> tuple[str, ...]:
    """Return the names that ``pack`` compressed; empty if the text is invalid."""
    import binascii
    import zlib

    try:
        packed = binascii.a2b_base64(text)
        names = zlib.decompressobj().decompress(packed, MAX_NAMES_BYTES).decode("utf-8").split(" ")
    except (TypeError, ValueError, zlib.error):
        return ()
    return tuple(name for name in names if _NAME.fullmatch(name))


def report(session: WorkerSession) -> None:
    """Send the names to the agent: ``{"kind": "modules", "names": PACKED}``. About a millisecond; never raises."""
    try:
        packed = pack([*variables_set(session.environment), *imported(), *session.named_modules])
        if packed is not None:
            session.send(b'{"kind": "modules", "names": "%s"}' % packed)
    except Exception as error:
        say(f"lmres: the imported modules are not reported: {error!r}")
