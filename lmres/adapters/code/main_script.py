"""Run the job's copy of the main script, which the interpreter would open in C.

An unchanged script is left to the interpreter. Otherwise the script's path gets an entry in
``sys.path_importer_cache``. The interpreter then takes the script for a directory, and calls
``runpy._run_module_as_main`` instead of opening it. That function is replaced for this one call.
"""

from __future__ import annotations

import os
import sys
from _frozen_importlib_external import FileFinder, SourceFileLoader

from lmres.adapters.code.session import CodeSession
from lmres.adapters.interpose import patches, table
from lmres.link.code import LINK_SUFFIX, SOURCE, read_disk


def install(session: CodeSession) -> None:
    """Keep the main script, and arrange for its copy to run if the disk differs. Call this just before it starts."""
    script = sys.argv[0]
    if script in ("", "-", "-c", "-m") or script.endswith((".pyc", ".pyz", ".zip", ".pex")):
        return
    path = session.program_path(script)
    if path is None or path.startswith(("/dev/fd/", "/dev/stdin", "/proc/")):
        return
    source = session.load_source("__main__", path)
    if source is None:
        return

    resolved = os.path.realpath(path)
    link = path + LINK_SUFFIX
    if resolved != path and link not in session.version.entries and not session.settings.is_restart:
        session.version.add(link, SOURCE, os.fsencode(resolved))
    kept_resolved = os.fsdecode(session.version.read(link) or path)
    if source != read_disk(path) or kept_resolved != resolved:
        filename = script if os.path.isabs(script) else f"{os.getcwd()}/{script}"
        _run_instead(filename, source, os.path.dirname(kept_resolved))


def _run_instead(filename: str, source: bytes, folder: str) -> None:
    """Make the interpreter execute ``source`` as the script ``filename``, with ``folder`` first on ``sys.path``."""
    import runpy
    from _collections import defaultdict  # type: ignore[import-not-found]
    from _functools import partial  # type: ignore[import-not-found]

    namespace = vars(sys.modules["__main__"])
    loader = SourceFileLoader("__main__", filename)

    def prepare() -> object:
        patches.remove(table.PINNED_SCRIPT)
        sys.path_importer_cache[filename] = None
        sys.path.remove(filename)
        if not getattr(sys.flags, "safe_path", False):
            sys.path.insert(0, folder)
        namespace.update(__file__=filename, __cached__=None, __loader__=loader)
        return defaultdict(partial(exec, loader.source_to_code(source, filename), namespace))

    # The script must be the outermost frame, so only C functions may call it. ``str.format`` ignores the interpreter's
    # arguments, and each of its two lookups calls the factory of a ``defaultdict``.
    run = partial("{0[prepare][execute]}".format, defaultdict(prepare))
    patches.set_attribute(table.PINNED_SCRIPT, runpy, "_run_module_as_main", run)
    sys.path_importer_cache[filename] = FileFinder(filename)
