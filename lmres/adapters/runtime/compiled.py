"""Hand what ``torch.compile`` has made to the agent, and use what other hosts have made.

After a step in which it has compiled, a worker writes the new entries of torch's caches as a *bundle* into the folder
``MADE``. Before its first compilation it unpacks the bundles in ``RECEIVED``: by then the program has chosen the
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
from lmres.adapters.runtime.interrupts import pass_on
from lmres.link.files import BUNDLE_SUFFIX, MADE, RECEIVED
from lmres.link.messages import Compiled
from lmres.system.log_output import say

MAX_BUNDLES = 16
"""Of one worker. A program may compile for each new shape, without an end."""
_ARTIFACTS = "artifacts"


class CompiledBundles:
    """Packs and unpacks the bundles of one worker. If that fails, one line says so, and the program compiles."""

    def __init__(self, session: WorkerSession, state_dir: str) -> None:
        self._session = session
        self._state_dir = state_dir
        self._has_begun = False
        self._has_compiled = False
        self._left = MAX_BUNDLES
        self._known: set[Hashable] = set()
        """The artifacts and the libraries that are in a bundle."""

        def register(module: ModuleType) -> None:
            module.callback_handler.register_start_callback(self._before_compiling)

        when_imported("torch._dynamo.callback", register, "a standby has to compile")

    def _before_compiling(self, _: object) -> None:
        self._has_compiled = True
        if not self._has_begun:
            self._has_begun = True
            self._tried(self._unpack, "the compilers' caches of other hosts are not used")

    def at_step(self) -> None:
        if self._has_compiled:
            self._has_compiled = False
            patches.remove(table.HEADERS)
            if self._left and self._session.attached:
                self._tried(self._pack, "a standby has to compile")

    def _tried(self, work: Callable[[], None], lost: str) -> None:
        try:
            work()
        except Exception as error:
            pass_on(error)
            self._left = 0
            say(f"lmres: {lost}: {error!r:.300}")

    def _pack(self) -> None:
        from torch._inductor.runtime.cache_dir_utils import cache_dir
        from torch.compiler._cache import CacheArtifactManager as manager

        new = [each for each in list(manager._seen_artifacts) if each not in self._known]
        if not new:
            return
        cache = Path(cache_dir()).resolve()
        machine = _machine()
        libraries = sorted(_libraries(cache) - self._known)
        self._known.update(new, libraries)
        self._left -= 1
        names = [*sorted(each.key for each in new), *(f"{machine}/{each}" for each in libraries)]
        path = Path(self._state_dir, MADE, hashlib.sha256(repr(names).encode()).hexdigest()[:32] + BUNDLE_SUFFIX)
        # With torch's own list, a later call of the program would get an archive that loads only what came after ours.
        with manager.with_fresh_cache():
            for each in new:
                manager._new_cache_artifacts[each.type()].append(each)
            artifacts, _ = torch.compiler.save_cache_artifacts()
        unfinished = path.with_suffix(f".{os.getpid()}")
        with zipfile.ZipFile(unfinished, "w") as bundle:
            bundle.writestr(_ARTIFACTS, artifacts)
            for library in libraries:
                bundle.writestr(f"{machine}/{library}", (cache / library).read_bytes())
        unfinished.replace(path)
        self._session.send(Compiled())

    def _unpack(self) -> None:
        has_kernels = False
        here = _machine()
        for path in sorted(Path(self._state_dir, RECEIVED).glob(f"*{BUNDLE_SUFFIX}")):
            from torch._inductor import codecache
            from torch._inductor.runtime.cache_dir_utils import cache_dir

            with zipfile.ZipFile(path) as bundle:
                torch.compiler.load_cache_artifacts(bundle.read(_ARTIFACTS))
                for name in bundle.namelist():
                    machine, _, library = name.partition("/")
                    if machine == here:
                        has_kernels |= _is_cpu_kernel(library)
                        if not (place := Path(cache_dir(), library)).exists():
                            codecache.write_atomic(str(place), bundle.read(name), make_dirs=True)
        if has_kernels:
            patches.wrap(table.HEADERS, codecache, "_precompile_header", lambda _: lambda *args, **kwargs: None)


def _is_cpu_kernel(library: str) -> bool:
    return library.endswith(".main.so")


def _libraries(cache: Path) -> set[str]:
    """Return the libraries in the cache that this process uses, by their paths below it."""
    with open("/proc/self/maps", errors="replace") as lines:
        mapped = {line.rstrip("\n").partition(f" {cache}/")[2] for line in lines}
    found = {each for each in mapped if each.endswith(".so")}
    if any(map(_is_cpu_kernel, found)):  # torch has built these to try the processor, and loaded them in a child
        found |= {str(each.relative_to(cache)) for each in cache.glob("??/*.so") if not _is_cpu_kernel(each.name)}
    return found


def _machine() -> str:
    """Return a name that is equal on hosts that can run each other's libraries."""
    with open("/proc/cpuinfo", errors="replace") as lines:
        features = next((line for line in lines if line.startswith(("flags", "Features"))), os.uname().nodename)
    return hashlib.sha256(repr((features, os.confstr("CS_GNU_LIBC_VERSION"), sys.version)).encode()).hexdigest()[:16]
