"""Keep this host ready to start workers quickly, and report its fingerprint for comparison with the other hosts.

Workers report the modules that they import. The local fork server preloads these modules, and the agent in slot 0
publishes the list while it grows, so that the standbys can preload them at the same time. It also publishes the modules
that its fork server had to skip. Standbys also download the compiler caches.
"""

import base64
import functools
import logging
import platform
import re
import threading
from collections.abc import Callable, Collection, Iterator
from importlib import metadata

from lmres.link.attachments import ATTACHMENTS
from lmres.link.messages import CompileCacheUpdated, FirstStep, ImportedModules, LinkMessage, PartialImports
from lmres.link.modules import LATE_IMPORT_PREFIX, LOAD_TIME_ENV_PREFIXES, env_name_of, pack, unpack, without_value
from lmres.rendezvous.agent.code.command import with_arguments
from lmres.rendezvous.agent.compiler_caches import CompilerCaches
from lmres.rendezvous.agent.context import AgentContext, now_ms, start_thread
from lmres.rendezvous.agent.idle_cores import IdleCores
from lmres.rendezvous.protocol.control_cycle import CycleOutcome
from lmres.rendezvous.protocol.records import NVLINKS, RDMA_PORTS, HostFingerprint, ProgramImports
from lmres.rendezvous.protocol.view import StoreView
from lmres.rendezvous.workers.fork_safety import WorkerLaunch
from lmres.rendezvous.workers.warm_start import ForkServer
from lmres.scout.health import rdma
from lmres.scout.health.probes import gpus, readers
from lmres.store.api import StoreClient

log = logging.getLogger("lmres")
FINGERPRINT_REFRESH_MS = 30_000
"""Interval at which a host without a slot rereads its fingerprint, so that a repair is noticed."""
PARTIAL_LIST_MS_PER_NODE = 50
"""The interval between partial import lists grows with the run, because every agent reads each of them."""
_PLAIN_VALUE = re.compile(rb"\d{0,4}|true|false|on|off|yes|no", re.IGNORECASE)


class Readiness:
    """Manages this node's fork server, shared compiler caches and host fingerprint.

    Args:
        context: The agent's shared state.
        token: The token that marks the environment of this agent's workers.
        launch: How torch will start the first worker, if known.
        store: The store connection.
        is_trusted: Returns whether what has been read from the store so far may be code.
    """

    def __init__(
        self,
        context: AgentContext,
        *,
        token: str,
        launch: WorkerLaunch | None,
        store: StoreClient,
        is_trusted: Callable[[], bool],
    ) -> None:
        self._context = context
        self.fork_server: ForkServer | None = None
        self._caches: CompilerCaches | None = None
        self._fingerprint = FingerprintReader()
        self._modules: frozenset[str] = frozenset()
        self._is_first_slot = False
        self._is_parked = False
        self._launch = launch
        self._is_store_trusted = is_trusted
        self._imports_revision = 0  # Revision of the newest ``ProgramImports`` record that was applied.
        self._partial_imports: tuple[str, ...] = ()
        self._next_partial_list_ms = 0
        self._starting_imports: tuple[str, ...] = ()
        """What a starting worker has imported so far: this node's first one, or on a standby that of slot 0."""
        self._idle_cores = IdleCores(now_ms())
        if context.attaches_to_workers and context.policy.workers.warm:
            preload = context.policy.workers.preload
            attachment_module, _, _ = ATTACHMENTS[context.policy.workers.resume].partition(":")
            own_imports = (attachment_module,) if context.policy.checkpoint.enabled else ()
            self.fork_server = ForkServer(
                context.guardian, token=token, launch=launch, preload=preload, own_imports=own_imports
            )
            if is_trusted():
                self._caches = CompilerCaches(context, store.clone(), is_trusted=is_trusted)

    def start(self) -> None:
        if self.fork_server is not None:
            self.fork_server.start()

    def close(self) -> None:
        if self.fork_server is not None:
            self.fork_server.close()
        if self._caches is not None:
            self._caches.close()

    @property
    def warm_workers(self) -> int | None:
        """The number of workers that can be forked now, or None without a fork server."""
        if self.fork_server is None:
            return None
        if not self.fork_server.ready:
            return 0
        return self._context.local_world_size

    @property
    def cold_reason(self) -> str | None:
        """Why a restart would be cold now, or None if it would be warm or there is no fork server."""
        return (self.fork_server.delay_reason or None) if self.fork_server is not None else None

    @property
    def reports(self) -> tuple[object, ...]:
        """The records to publish: the host fingerprint and, in slot 0, the program's imports."""
        if not self._is_first_slot:
            return self._fingerprint.reports

        complete = self.fork_server.reported_imports if self.fork_server is not None else ()
        excluded = self.fork_server.excluded_modules if self.fork_server is not None else ()
        record = ProgramImports(
            node_id=self._context.me.node_id,
            incarnation="",
            names=_encode_imports(complete or self._partial_imports, self._is_store_trusted()),
            packages=self._fingerprint.packages,
            is_partial=not complete,
            excluded=_encode_imports(excluded, False),
        )
        if record.names or record.packages:
            return (record, *self._fingerprint.reports)
        return self._fingerprint.reports

    def on_worker_message(self, message: LinkMessage, *, is_wrapped: bool) -> None:
        """Update the fork server or the shared compiler caches from a worker's message.

        Imports are ignored if the program runs below a wrapper process. The wrapper must not start with torch
        preloaded, and may launch a different Python.
        """
        match message:
            case ImportedModules() if not is_wrapped:
                names = unpack(message.packed)
                self._modules = self._modules.union(name.removeprefix(LATE_IMPORT_PREFIX) for name in names)
                if self.fork_server is not None and self.fork_server.add_imports(names):
                    self.fork_server.refresh()
            case PartialImports() if self.fork_server is not None and not is_wrapped:
                self._starting_imports = tuple(unpack(message.packed))
                self._context.wake()
            case FirstStep() if self.fork_server is not None and not is_wrapped:
                # Replace a server that the launch has interrupted, or that could not serve it.
                self.fork_server.refresh()
            case CompileCacheUpdated() if self._caches is not None:
                self._caches.publish()

    def on_cycle(self, outcome: CycleOutcome, *, has_had_workers: bool) -> None:
        """Refresh the fork server, the fingerprint and the compiler caches as this node's current role requires."""
        plan = outcome.plan
        view = self._context.agent.view
        is_standby = outcome.status == "standby"
        self._is_first_slot = outcome.slot == 0 and not outcome.group
        if self.fork_server is not None:
            self._warm_standby(self.fork_server, is_parked=is_standby and plan is not None)
            self._follow_start(self.fork_server)
            self._update_partial_list(self._starting_imports)
        if plan is None or not self._context.attaches_to_workers:
            return

        packages = view.memoize("packages", lambda: _published_packages(view))
        modules = self._modules if self._is_first_slot else frozenset()
        idle_at_ms = now_ms() if outcome.slot is None else 0
        self._fingerprint.refresh(modules, packages, idle_at_ms)

        is_replacement = plan.from_generation > 0 and not has_had_workers and outcome.slot is not None
        if self._caches is not None and (is_standby or is_replacement):
            self._caches.fetch(plan.generation)

    def on_store_replaced(self) -> None:
        self._imports_revision = 0

    def _follow_start(self, fork_server: ForkServer) -> None:
        """Import along with a starting worker, if cores are idle. Otherwise that would delay the first step."""
        is_behind = not fork_server.reported_imports and self._starting_imports != fork_server.partial_imports
        if is_behind and self._idle_cores.has_spare(now_ms()):
            fork_server.follow_imports(self._starting_imports)

    def _update_partial_list(self, names: tuple[str, ...]) -> None:
        """Choose the partial import list to publish."""
        if self._is_first_slot and names != self._partial_imports and now_ms() >= self._next_partial_list_ms:
            self._partial_imports = names
            num_nodes = len(self._context.agent.view.live_members())
            self._next_partial_list_ms = now_ms() + num_nodes * PARTIAL_LIST_MS_PER_NODE

    def _warm_standby(self, fork_server: ForkServer, *, is_parked: bool) -> None:
        """Preload the published imports in a standby's fork server, where they cannot slow down any training."""
        needs_refresh = is_parked and not self._is_parked and bool(fork_server.reported_imports)
        self._is_parked = is_parked
        fork_server.is_node_idle = is_parked
        if not is_parked:
            return

        plan = self._context.agent.view.newest_plan()
        if plan is not None and self._launch is not None and self._is_store_trusted():
            command = with_arguments(self._launch.args, plan.code_version.arguments, local_rank=0)
            needs_refresh |= fork_server.expect_command(command) and fork_server.pid is not None

        previous_revision = self._imports_revision
        for stored, imports in self._context.agent.view.scan(ProgramImports):
            if stored.revision <= previous_revision:
                continue
            names = _shareable_imports(_decode_imports(imports.names), self._is_store_trusted())
            fork_server.adopt_exclusions(_decode_imports(imports.excluded))
            if imports.is_partial:
                self._starting_imports = tuple(names)
            else:
                log.debug("the running program imports %d modules", len(names))
                needs_refresh |= fork_server.add_imports(names)
            self._imports_revision = max(self._imports_revision, stored.revision)
        if needs_refresh:
            fork_server.refresh()


class FingerprintReader:
    """Reads the host fingerprint, which ``planner.fingerprints.fingerprint_differences`` compares between hosts.

    The agent in slot 0 publishes the ``packages`` that its workers have imported. Each agent looks up their versions
    without importing them, so a standby needs no worker for this. Reads run in a background thread, because a file
    system or firmware query may block.
    """

    def __init__(self) -> None:
        self.packages: tuple[str, ...] = ()
        self.reports: tuple[HostFingerprint, ...] = ()
        self._last_request: tuple[frozenset[str], frozenset[str], int] = frozenset(), frozenset(), -1
        self._last_error = ""
        self._thread = threading.Thread()

    def refresh(self, modules: frozenset[str], packages: frozenset[str], idle_at_ms: int) -> None:
        """Start a background read if the inputs have changed or a periodic refresh is due.

        Args:
            modules: The modules that the local workers have imported, from which ``self.packages`` is derived.
            packages: The packages whose versions belong in the fingerprint.
            idle_at_ms: The current time, or 0 on a host with a slot, which disables the periodic refresh.
        """
        _, _, last_period = self._last_request
        period = max(last_period, idle_at_ms // FINGERPRINT_REFRESH_MS)
        request = modules, packages, period
        if request != self._last_request and not self._thread.is_alive():
            self._last_request = request
            self._thread = start_thread("lmres-equipment", lambda: self._read(modules, packages), self._on_error)

    def _read(self, modules: frozenset[str], packages: frozenset[str]) -> None:
        self.packages = packages_providing(modules) if modules else ()
        self.reports = (HostFingerprint(node_id="", incarnation="", parts=read_fingerprint(packages)),)

    def _on_error(self, error: BaseException) -> None:
        """Log a failed read, unless the error repeats. Damaged package metadata can raise any exception."""
        if repr(error) != self._last_error:
            self._last_error = repr(error)
            log.warning(
                "failed to read this host's package versions, GPU driver or RDMA ports: %r; continuing without "
                "comparing them with the other hosts",
                error,
            )


def _published_packages(view: StoreView) -> frozenset[str]:
    return frozenset(package for _, imports in view.scan(ProgramImports) for package in imports.packages)


def packages_providing(modules: Collection[str]) -> tuple[str, ...]:
    """Return the names of the installed distributions that provide any of the modules.

    Modules are matched against each distribution's file list, because distributions can share a namespace package.
    """
    package_names = set()
    for package in metadata.distributions():
        if any(name in modules for name in _module_names(package)):
            package_names.add(package.name)
    return tuple(sorted(filter(None, package_names)))


def _module_names(package: metadata.Distribution) -> Iterator[str]:
    file_list = package.read_text("RECORD") or package.read_text("top_level.txt") or ""
    for line in file_list.splitlines():
        path, _, _ = line.partition(",")
        stem, _, extension = path.partition(".")
        if extension in ("", "py") or extension.endswith("so"):
            yield stem.removesuffix("/__init__").replace("/", ".")


def _installed_version(name: str) -> str:
    return next((str(package.version) for package in metadata.distributions(name=name)), "none")


def read_fingerprint(packages: Collection[str]) -> dict[str, str]:
    """Return the versions of the packages, of Python and of the GPU driver, and the active links, by name."""
    versions = {name: _installed_version(name) for name in packages}
    return {
        **versions,
        "Python": platform.python_version(),
        "GPU driver": readers.read_driver(),
        RDMA_PORTS: rdma.describe_active_ports(readers.read_ports()),
        NVLINKS: gpus.read_nvlinks(),
    }


def _shareable_imports(names: tuple[str, ...], is_trusted: bool) -> list[str]:
    """Strip unsafe environment variable values from an import list that passes through an untrusted store.

    A variable can point to code or hold a secret. Only switches, small numbers, and library settings that contain no
    path keep their values.
    """

    def is_safe_setting(name: str) -> bool:
        _, _, hex_value = name.partition(":")
        value = bytes.fromhex(hex_value)
        if env_name_of(name).startswith(LOAD_TIME_ENV_PREFIXES):
            return b"/" not in value
        return _PLAIN_VALUE.fullmatch(value) is not None

    if is_trusted:
        return list(names)
    return [name if is_safe_setting(name) else without_value(name) for name in names]


@functools.lru_cache(maxsize=2)  # The import list and the exclusions rarely change.
def _encode_imports(names: tuple[str, ...], is_trusted: bool) -> str:
    if not names:
        return ""
    return base64.b64encode(pack(_shareable_imports(names, is_trusted))).decode("ascii")


def _decode_imports(text: str) -> tuple[str, ...]:
    try:
        return unpack(base64.b64decode(text))
    except ValueError:
        return ()
