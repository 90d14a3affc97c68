"""Keep this host ready to start the program quickly and like the others: imports, compiled code, packages.

The workers report what they import. This node's fork server learns it, and slot 0 publishes it for the standbys.
"""

import base64
import functools
import logging
import platform
import threading
from collections.abc import Collection, Iterator
from importlib import metadata

from lmres.link.messages import Compiled, FirstStep, LinkMessage, Modules
from lmres.link.modules import LATE, READ_BY_LIBRARIES, pack, unpack, variable_of, without_value
from lmres.rendezvous.agent.compiler_caches import CompilerCaches
from lmres.rendezvous.agent.context import AgentContext, now_ms, start_thread
from lmres.rendezvous.protocol.records import Equipment, ProgramImports
from lmres.rendezvous.protocol.rounds import Outcome
from lmres.rendezvous.protocol.view import View
from lmres.rendezvous.workers.warm_fit import Launch
from lmres.rendezvous.workers.warm_start import ForkServer
from lmres.scout.health import rdma
from lmres.scout.health.probes import readers
from lmres.store.api import StoreClient

log = logging.getLogger("lmres")
AGAIN_MS = 30_000
"""How often a host without a slot looks again, so that a repair is noticed."""


class Readiness:
    """Owns the fork server, the compilers' caches and the reader of the host's equipment."""

    def __init__(self, context: AgentContext, *, token: str, launch: Launch | None, store: StoreClient | None) -> None:
        """``launch``: how torch will start the first worker. ``store``: None if it is not trusted with code."""
        self._context = context
        self.forks: ForkServer | None = None
        self._caches: CompilerCaches | None = None
        self._equipment = EquipmentReader()
        self._modules: frozenset[str] = frozenset()
        self._is_first = False
        self._is_parked = False
        self._is_trusted = store is not None
        self._imports_read = 0  # the newest revision
        if context.attach and context.policy.workers.warm:
            self.forks = ForkServer(
                context.guardian, token=token, launch=launch, preload=context.policy.workers.preload
            )
            if store is not None:
                self._caches = CompilerCaches(context, store.clone())

    def start(self) -> None:
        if self.forks is not None:
            self.forks.start()

    def close(self) -> None:
        if self.forks is not None:
            self.forks.close()
        if self._caches is not None:
            self._caches.close()

    @property
    def warm_workers(self) -> int | None:
        """How many workers can be forked now; None without a fork server."""
        if self.forks is None:
            return None
        if not self.forks.ready:
            return 0
        return self._context.local_world_size

    @property
    def facts(self) -> tuple[object, ...]:
        """Records for the other agents."""
        if not self._is_first:
            return self._equipment.facts

        names = ""
        if self.forks is not None:
            names = _packed(self.forks.learned, self._is_trusted)
        packages = self._equipment.packages
        record = ProgramImports(node_id=self._context.me.node_id, incarnation="", names=names, packages=packages)
        if names or packages:
            return (record, *self._equipment.facts)
        return self._equipment.facts

    def worker_note(self, message: LinkMessage, *, is_wrapped: bool) -> None:
        """Take in a message of a worker. A wrapper must not start with torch, and may use another Python."""
        match message:
            case Modules() if not is_wrapped:
                names = unpack(message.packed)
                self._modules = self._modules.union(name.removeprefix(LATE) for name in names)
                if self.forks is not None and self.forks.learn(names):
                    self.forks.refill()
            case FirstStep() if self.forks is not None and not is_wrapped:  # the processor is free for imports now
                self.forks.refill()
            case Compiled() if self._caches is not None:
                self._caches.publish()

    def follow(self, outcome: Outcome, *, has_had_workers: bool) -> None:
        """Take in the outcome of a round."""
        plan = outcome.plan
        view = self._context.agent.view
        is_standby = outcome.standing == "standby"
        self._is_first = outcome.slot == 0 and not outcome.group
        if self.forks is not None:
            self._warm_standby(self.forks, is_parked=is_standby and plan is not None)
        if plan is None or not self._context.attach:
            return

        packages = view.derived("packages", lambda: _published_packages(view))
        modules = self._modules if self._is_first else frozenset()
        idle_at_ms = now_ms() if outcome.slot is None else 0
        self._equipment.follow(modules, packages, idle_at_ms)

        is_replacement = plan.from_generation > 0 and not has_had_workers and outcome.slot is not None
        if self._caches is not None and (is_standby or is_replacement):
            self._caches.fetch(plan.generation)

    def _warm_standby(self, forks: ForkServer, *, is_parked: bool) -> None:
        """Keep the fork server of a standby up to date. There is no training that its imports could slow down."""
        needs_refresh = is_parked and not self._is_parked
        self._is_parked = is_parked
        if not is_parked:
            return

        previous_revision = self._imports_read
        for stored, imports in self._context.agent.view.under(ProgramImports):
            if stored.revision <= previous_revision:
                continue
            names = _shared(_unpacked(imports.names), self._is_trusted)
            log.debug("the running program imports %d modules", len(names))
            if forks.learn(names):
                needs_refresh = True
            self._imports_read = max(self._imports_read, stored.revision)
        if needs_refresh:
            forks.refill()


class EquipmentReader:
    """Reads what this host offers the program, for the comparison of hosts (``planner.vacancies.differences``).

    Slot 0 names the ``packages`` that its workers have imported. Each agent looks up their versions without importing
    them, so a standby needs no worker for it. A thread does the reading, because a file system or a firmware may block.
    """

    def __init__(self) -> None:
        self.packages: tuple[str, ...] = ()
        self.facts: tuple[Equipment, ...] = ()
        self._asked: tuple[frozenset[str], frozenset[str], int] = frozenset(), frozenset(), -1
        self._problem = ""
        self._thread = threading.Thread()

    def follow(self, modules: frozenset[str], wanted: frozenset[str], idle_at_ms: int) -> None:
        """``modules``: of the workers here. ``wanted``: packages. ``idle_at_ms``: the time; 0 on a host with a slot."""
        _, _, last_period = self._asked
        period = max(last_period, idle_at_ms // AGAIN_MS)
        request = modules, wanted, period
        if request != self._asked and not self._thread.is_alive():
            self._asked = request
            self._thread = start_thread("lmres-equipment", lambda: self._read(modules, wanted), self._fail)

    def _read(self, modules: frozenset[str], wanted: frozenset[str]) -> None:
        self.packages = packages_of(modules) if modules else ()
        self.facts = (Equipment(node_id="", incarnation="", parts=read_parts(wanted)),)

    def _fail(self, error: BaseException) -> None:
        """Damaged metadata can raise any exception."""
        if repr(error) != self._problem:
            self._problem = repr(error)
            log.warning(
                "failed to read this host's package versions, GPU driver or RDMA ports: %r; continuing without "
                "comparing them with the other hosts",
                error,
            )


def _published_packages(view: View) -> frozenset[str]:
    return frozenset(package for _, imports in view.under(ProgramImports) for package in imports.packages)


def packages_of(modules: Collection[str]) -> tuple[str, ...]:
    """Return the packages that have one of these modules. The files decide, because packages share namespaces."""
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


def read_parts(packages: Collection[str]) -> dict[str, str]:
    versions = {name: _installed_version(name) for name in packages}
    ports = rdma.active_text(readers.read_ports())
    return {**versions, "Python": platform.python_version(), "GPU driver": readers.read_driver(), "RDMA ports": ports}


def _shared(names: tuple[str, ...], is_trusted: bool) -> list[str]:
    """A variable can name code. So a store that is not trusted carries only settings of libraries that have no path."""

    def is_safe_setting(name: str) -> bool:
        if not variable_of(name).startswith(READ_BY_LIBRARIES):
            return False
        _, _, hex_value = name.partition(":")
        return b"/" not in bytes.fromhex(hex_value)

    if is_trusted:
        return list(names)
    return [name if is_safe_setting(name) else without_value(name) for name in names]


@functools.lru_cache(maxsize=1)  # the list hardly ever changes
def _packed(names: tuple[str, ...], is_trusted: bool) -> str:
    if not names:
        return ""
    return base64.b64encode(pack(_shared(names, is_trusted))).decode("ascii")


def _unpacked(text: str) -> tuple[str, ...]:
    try:
        return unpack(base64.b64decode(text))
    except ValueError:
        return ()
