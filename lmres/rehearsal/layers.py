"""List how the files that a run saw at its end differ from the real ones, by reading the layers of its overlays.

A layer has the files that were written, and a character device for each deleted one. An *opaque* folder hides the real
folder's files, and a folder with a *redirect* shows those of the real folder that it was renamed from. Both are marked
by extended attributes. See overlayfs.rst in the kernel's documentation.
"""

import contextlib
import filecmp
import os
from collections.abc import Iterator
from pathlib import Path

Change = tuple[Path, Path | None]
"""The path under which the program saw a file, and the path that has its contents, or None if it is deleted."""


def changes_in(layer: Path, target: Path) -> Iterator[Change]:
    """Yield the files and links that differ below the folder ``target``, which had an overlay with this layer."""

    def visit(upper: Path, lower: Path | None, seen: Path) -> Iterator[Change]:
        """``lower`` is the real folder whose files show through ``upper``."""
        names = _names(upper) if lower == seen else _names(upper) | _names(lower) | _names(seen)
        for name in sorted(names):
            below = None if lower is None else lower / name
            source = upper / name if os.path.lexists(upper / name) else below
            if source is None or not os.path.lexists(source) or _is_whiteout(source):
                if os.path.lexists(seen / name):
                    yield seen / name, None
            elif _is_folder(source):
                if redirect := _attribute(upper / name, "redirect"):
                    below = target / redirect[1:] if redirect.startswith("/") else lower and lower / redirect
                yield from visit(
                    upper / name, None if _attribute(upper / name, "opaque") == "y" else below, seen / name
                )
            elif source.is_symlink() or (source.is_file() and not _is_copy(source, seen / name)):
                yield seen / name, source

    return visit(layer, target, target)


def _is_folder(path: Path) -> bool:
    return path.is_dir() and not path.is_symlink()


def _is_whiteout(path: Path) -> bool:
    return path.is_char_device() and not path.is_symlink()


def _names(folder: Path | None) -> set[str]:
    return {path.name for path in folder.iterdir()} if folder is not None and _is_folder(folder) else set()


def _attribute(path: Path, name: str) -> str:
    for namespace in ("trusted", "user"):
        with contextlib.suppress(OSError):
            return os.fsdecode(os.getxattr(path, f"{namespace}.overlay.{name}"))
    return ""


def _is_copy(path: Path, original: Path) -> bool:
    """Return whether an overlay has copied a file although the program has not changed its contents."""
    return original.is_file() and filecmp.cmp(path, original, shallow=False)
