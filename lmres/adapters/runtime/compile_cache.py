"""Hand what ``torch.compile`` has made to the agent, and use what other hosts have made.

After a step in which it has compiled, a worker writes the new entries of torch's caches as a *bundle* into the folder
``LOCAL_BUNDLES_DIR``. Before its first compilation it unpacks the bundles in ``RECEIVED_BUNDLES_DIR``: by then the program has chosen the
folder of its caches. ``rendezvous.agent.compiler_caches`` carries bundles from one to the other.

torch's artifacts have the kernels of GPUs, but only the source of those for the CPU. So a bundle also has the
libraries that the worker has loaded from the cache. They are built for one kind of processor, and only used on that.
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
from lmres.system.log_output import write_log_line

MAX_BUNDLES = 16
"""Of one worker. A program may compile for each new shape, without an end."""
_ARTIFACTS = "artifacts"
_EXPORT_FAILED = "cannot share the torch.compile cache, so a standby will have to recompile"


class CompileCacheBundler:
    """Packs and unpacks the bundles of one worker. If that fails, one line says so, and the program compiles."""

    def __init__(self, session: WorkerSession, state_dir: str) -> None:
        self._session = session
        self._state_dir = state_dir
        self._has_unpacked = False
        self._has_compiled = False
        self._remaining_bundles = MAX_BUNDLES
        self._bundled: set[Hashable] = set()
        """The artifacts and the libraries that are in a bundle."""

        def register(module: ModuleType) -> None:
            module.callback_handler.register_start_callback(self._before_compiling)

        when_imported("torch._dynamo.callback", register, _EXPORT_FAILED)

    def _before_compiling(self, _: object) -> None:
        self._has_compiled = True
        if not self._has_unpacked:
            self._has_unpacked = True
            self._run_or_warn(self._unpack, "cannot load the torch.compile caches of other hosts, compiling locally")

    def on_step(self) -> None:
        if self._has_compiled:
            self._has_compiled = False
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

        # With torch's own list, a later call of the program would get an archive that loads only what came after ours.
        with manager.with_fresh_cache():
            for artifact in new_artifacts:
                manager._new_cache_artifacts[artifact.type()].append(artifact)
            serialized, _ = torch.compiler.save_cache_artifacts()

        temporary_path = path.with_suffix(f".{os.getpid()}")
        with zipfile.ZipFile(temporary_path, "w") as bundle:
            bundle.writestr(_ARTIFACTS, serialized)
            for library in libraries:
                bundle.writestr(f"{machine}/{library}", (cache / library).read_bytes())
        temporary_path.replace(path)
        self._session.send(CompileCacheUpdated())

    def _unpack(self) -> None:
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
    """Return the libraries in the cache that this process uses, by their paths below it."""
    with open("/proc/self/maps", errors="replace") as lines:
        mapped = {line.rstrip("\n").partition(f" {cache}/")[2] for line in lines}
    libraries = {path for path in mapped if path.endswith(".so")}
    if any(map(_is_cpu_kernel, libraries)):  # torch has built these to try the processor, and loaded them in a child
        libraries |= {str(path.relative_to(cache)) for path in cache.glob("??/*.so") if not _is_cpu_kernel(path.name)}
    return libraries


def _platform_id() -> str:
    """Return a name that is equal on hosts that can run each other's libraries."""
    with open("/proc/cpuinfo", errors="replace") as lines:
        features = next((line for line in lines if line.startswith(("flags", "Features"))), os.uname().nodename)
    platform = (features, os.confstr("CS_GNU_LIBC_VERSION"), sys.version)
    return hashlib.sha256(repr(platform).encode()).hexdigest()[:16]
