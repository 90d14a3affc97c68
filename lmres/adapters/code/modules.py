"""Import the program's modules from the job's copies, even if they were edited, deleted or shadowed on the disk.

``__pycache__`` is neither read nor written for these modules, because its files are matched to their sources only by
time and size. Their bytecode is cached beside the copies instead.
"""

from __future__ import annotations

import marshal
import os
import sys
from _frozen_importlib import ModuleSpec
from _frozen_importlib_external import (
    MAGIC_NUMBER,
    FileLoader,
    PathFinder,
    SourceFileLoader,
    SourceLoader,
    spec_from_file_location,
)
from io import FileIO

from lmres.adapters.code import files, listings
from lmres.adapters.code.session import CodeSession
from lmres.adapters.interpose import patches, table
from lmres.link.code import CONFIG_SUFFIXES, digest_of, write_private

TYPE_CHECKING = False  # defined here because importing typing takes longer than everything else
if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import ModuleType
    from typing import Any


def install(session: CodeSession) -> None:
    original_get_code = SourceFileLoader.get_code

    def get_data(self: SourceFileLoader, path: str) -> bytes:
        """Serve ``pkgutil.get_data``."""
        if str(path).endswith(CONFIG_SUFFIXES) and (program_path := session.program_path(str(path))):
            copy = session.attempt(session.on_read, program_path)
            path = copy or path
        return FileLoader.get_data(self, path)

    def get_code(self: SourceFileLoader, fullname: str) -> object:
        filename = os.fsdecode(self.get_filename(fullname))
        path = session.program_path(filename)
        if path is not None and type(self).get_data is get_data:
            source = session.attempt(session.load_source, fullname, path)
            if session.must_watch_writes:
                files.watch_files()
            if path in session.late_imports:  # a compiler such as numba stamps its cache with the file's size and time
                listings.install(session)
            if source is not None:
                return _compile(session, self, source)
        return original_get_code(self, fullname)

    finder = _Finder(session)

    def find_spec(cls: type, /, *args: Any, **kwargs: Any) -> ModuleSpec | None:
        return finder.find_spec(cls, *args, **kwargs)

    patches.set_attribute(table.PINNED_MODULES, SourceFileLoader, "get_data", get_data)
    patches.set_attribute(table.PINNED_MODULES, SourceFileLoader, "get_code", get_code)
    patches.set_attribute(table.PINNED_MODULES, PathFinder, "find_spec", classmethod(find_spec))


def _compile(session: CodeSession, loader: SourceFileLoader, source: bytes) -> object:
    filename = loader.path
    if type(loader).source_to_code is not SourceLoader.source_to_code:  # for example a runtime type checker
        return loader.source_to_code(source, filename)

    key = b"\0".join((MAGIC_NUMBER, b"%d" % sys.flags.optimize, os.fsencode(filename), source))
    cached = f"{session.version.directory}/{digest_of(key)}.bytecode"
    try:
        with FileIO(cached) as file:
            return marshal.loads(file.readall())
    except (OSError, EOFError, ValueError):
        pass  # this is the first import of the module

    compiled = loader.source_to_code(source, filename)
    session.attempt(write_private, cached, marshal.dumps(compiled))
    return compiled


class _Finder:
    """Corrects the results of ``PathFinder`` for the files that were deleted or added since the version began."""

    def __init__(self, session: CodeSession) -> None:
        self._session = session
        self._find_on_disk = vars(PathFinder)["find_spec"]
        self._files = [path for path in session.version.kept() if path.endswith(".py")]
        self._names = {name for path in self._files for name in path.removesuffix(".py").split("/")}

    def find_spec(
        self, finder: type, fullname: str, path: Sequence[object] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find a module as ``PathFinder.find_spec`` would have when the version began.

        Args:
            finder: ``PathFinder`` or a subclass.
            fullname: The module's qualified name.
            path: The directories of the parent package, or None for a top-level module.
            target: The existing module, if it is being reloaded.
        """
        session = self._session
        find_on_disk = self._find_on_disk.__get__(None, finder)
        spec: ModuleSpec | None = find_on_disk(fullname, path, target)
        if target is not None:
            session.attempt(session.follow_disk, self._program_file(spec) or "")
            return spec
        name = fullname.rpartition(".")[2]
        if not session.is_active or not (name in self._names or self._is_new(spec)):
            return spec

        portions = []
        for entry in sys.path if path is None else path:
            if not isinstance(entry, str):
                continue
            found: ModuleSpec | None = find_on_disk(fullname, [entry])
            if found is not None and found.loader is not None and not self._is_new(found):
                return found
            stem = session.program_path(os.path.join(entry, name))
            if stem is None:
                continue
            spelled = os.path.join(entry, name) if os.path.isabs(entry) else stem
            for suffix in ("/__init__.py", ".py"):
                if session.version.copy_of(stem + suffix) is not None:
                    return spec_from_file_location(fullname, spelled + suffix)
            if any(file.startswith(f"{stem}/") for file in self._files):
                portions.append(spelled)

        if spec is not None and spec.loader is None:
            on_disk = list(spec.submodule_search_locations or ())
            deleted = [portion for portion in portions if not os.access(portion, os.F_OK)]
            if not deleted:
                return spec
            portions = on_disk + deleted
        if portions:
            spec = ModuleSpec(fullname, None)
            spec.submodule_search_locations = portions
        return spec  # a new module that shadows nothing stays visible, because the job may have generated it

    def _program_file(self, spec: ModuleSpec | None) -> str | None:
        if spec is None or spec.origin is None or not spec.origin.endswith(".py"):
            return None
        return self._session.program_path(spec.origin)

    def _is_new(self, spec: ModuleSpec | None) -> bool:
        path = self._program_file(spec)
        return path is not None and self._session.is_new(path)
