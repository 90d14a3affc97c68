"""Shares the ``torch.compile`` cache between hosts.

After a step that triggered a compilation, the worker writes the new cache entries to an archive (a *bundle*) in
``LOCAL_BUNDLES_DIR``. ``rendezvous.agent.compiler_caches`` copies the bundles to ``RECEIVED_BUNDLES_DIR`` on other
hosts. A worker unpacks those just before its first compilation, when the program has already chosen its cache
directory.

torch's cache artifacts contain compiled GPU kernels, but only the source of CPU kernels. A bundle therefore also
includes the shared libraries that the worker loaded from the cache. These are built for one processor type and are only
unpacked on matching hosts.
"""

import hashlib
import os
import sys
import zipfile
from collections.abc import Callable, Hashable
from pathlib import Path
from types import ModuleType

import torch

from lmres.adapters.interpose import patches, table
from lmres.adapters.interpose.imports import when_imported
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.adapters.runtime.interrupts import reraise_if_from_signal
from lmres.link.files import BUNDLE_SUFFIX, LOCAL_BUNDLES_DIR, RECEIVED_BUNDLES_DIR
from lmres.link.messages import CompileCacheUpdated
from lmres.system.atomic_files import replacing
from lmres.system.log_output import write_log_line

MAX_BUNDLES = 16
"""Maximum number of bundles that one worker writes. A program may recompile indefinitely for new shapes."""
_ARTIFACTS = "artifacts"
_EXPORT_FAILED = "cannot share the torch.compile cache, so a standby will have to recompile"


class CompileCacheBundler:
    """Packs and unpacks the compile cache bundles of one worker.

    A failure is logged and is not fatal: the program just compiles without the shared cache.
    """

    def __init__(self, session: WorkerSession, state_dir: str) -> None:
        self._session = session
        self._state_dir = state_dir
        self._has_unpacked = False
        self.has_compiled = False
        self._remaining_bundles = MAX_BUNDLES
        self._bundled: set[Hashable] = set()
        """The artifacts and libraries that this worker has already written to a bundle."""

        def register(module: ModuleType) -> None:
            module.callback_handler.register_start_callback(self._before_compiling)

        when_imported("torch._dynamo.callback", register, _EXPORT_FAILED)

    def _before_compiling(self, _: object) -> None:
        self.has_compiled = True
        if not self._has_unpacked:
            self._has_unpacked = True
            self._run_or_warn(self._unpack, "cannot load the torch.compile caches of other hosts, compiling locally")

    def on_step(self) -> None:
        """Write a bundle if anything was compiled since the previous step."""
        if self.has_compiled:
            self.has_compiled = False
            patches.remove(table.PRECOMPILED_HEADERS)
            if self._remaining_bundles and self._session.attached:
                self._run_or_warn(self._pack, _EXPORT_FAILED)

    def _run_or_warn(self, action: Callable[[], None], failure_warning: str) -> None:
        try:
            action()
        except Exception as error:
            reraise_if_from_signal(error)
            self._remaining_bundles = 0
            write_log_line(f"lmres: {failure_warning}: {error!r:.300}")

    def _pack(self) -> None:
        """Write the new cache entries to a bundle, and notify the agent."""
        from torch._inductor.runtime.cache_dir_utils import cache_dir
        from torch.compiler._cache import CacheArtifactManager as manager

        new_artifacts = [artifact for artifact in list(manager._seen_artifacts) if artifact not in self._bundled]
        if not new_artifacts:
            return

        cache = Path(cache_dir()).resolve()
        machine = _platform_id()
        libraries = sorted(_loaded_libraries(cache) - self._bundled)
        self._bundled.update(new_artifacts, libraries)
        self._remaining_bundles -= 1

        names = sorted(artifact.key for artifact in new_artifacts)
        names += [f"{machine}/{library}" for library in libraries]
        digest = hashlib.sha256(repr(names).encode()).hexdigest()[:32]
        path = Path(self._state_dir, LOCAL_BUNDLES_DIR, digest + BUNDLE_SUFFIX)

        # Use a fresh list of artifacts. Otherwise, if the program later saves the artifacts itself, its archive would
        # load only those that were added after this call.
        with manager.with_fresh_cache():
            for artifact in new_artifacts:
                manager._new_cache_artifacts[artifact.type()].append(artifact)
            serialized, _ = torch.compiler.save_cache_artifacts()

        with replacing(path) as draft:
            draft.touch(0o600)
            with zipfile.ZipFile(draft, "w") as bundle:
                bundle.writestr(_ARTIFACTS, serialized)
                for library in libraries:
                    bundle.writestr(f"{machine}/{library}", (cache / library).read_bytes())
        self._session.send(CompileCacheUpdated())

    def _unpack(self) -> None:
        """Load the bundles from other hosts into the local cache."""
        has_kernels = False
        local_machine = _platform_id()
        for path in sorted(Path(self._state_dir, RECEIVED_BUNDLES_DIR).glob(f"*{BUNDLE_SUFFIX}")):
            from torch._inductor import codecache
            from torch._inductor.runtime.cache_dir_utils import cache_dir

            with zipfile.ZipFile(path) as bundle:
                torch.compiler.load_cache_artifacts(bundle.read(_ARTIFACTS))
                for name in bundle.namelist():
                    machine, _, library = name.partition("/")
                    if machine != local_machine:
                        continue
                    has_kernels |= _is_cpu_kernel(library)
                    target = Path(cache_dir(), library)
                    if not target.exists():
                        codecache.write_atomic(str(target), bundle.read(name), make_dirs=True)

        if has_kernels:
            patches.wrap(
                table.PRECOMPILED_HEADERS, codecache, "_precompile_header", lambda _: lambda *args, **kwargs: None
            )


def _is_cpu_kernel(library: str) -> bool:
    return library.endswith(".main.so")


def _loaded_libraries(cache: Path) -> set[str]:
    """Return the cached shared libraries that this process uses, as paths relative to the cache directory."""
    with open("/proc/self/maps", errors="replace") as lines:
        mapped = {line.rstrip("\n").partition(f" {cache}/")[2] for line in lines}
    libraries = {path for path in mapped if path.endswith(".so")}
    # Add the libraries that torch builds to probe the processor, and only loads in a child process.
    if any(map(_is_cpu_kernel, libraries)):
        libraries |= {str(path.relative_to(cache)) for path in cache.glob("??/*.so") if not _is_cpu_kernel(path.name)}
    return libraries


def _platform_id() -> str:
    """Return an identifier that is equal on hosts that can run each other's compiled libraries."""
    with open("/proc/cpuinfo", errors="replace") as lines:
        features = next((line for line in lines if line.startswith(("flags", "Features"))), os.uname().nodename)
    platform = (features, os.confstr("CS_GNU_LIBC_VERSION"), sys.version)
    return hashlib.sha256(repr(platform).encode()).hexdigest()[:16]
