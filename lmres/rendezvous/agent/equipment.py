"""Find out what this host offers the program, for the comparison of hosts (``planner.vacancies.differences``).

Slot 0 names the packages that its workers have imported. Each agent looks up their versions without importing them,
so a standby needs no worker for it. A thread does the reading, because a file system or a firmware may block.
"""

from __future__ import annotations

import logging
import platform
import threading
from collections.abc import Collection
from importlib import metadata

from lmres.rendezvous.agent.context import start_thread
from lmres.rendezvous.protocol.records import Equipment
from lmres.scout.health import rdma
from lmres.scout.health.probes import readers

log = logging.getLogger("lmres")

AGAIN_MS = 30_000
"""How often a host without a slot looks again, so that a repair is noticed."""


class EquipmentReader:
    """Reads this host's equipment. ``packages``: those that its workers import. ``facts``: the record, once known."""

    def __init__(self) -> None:
        self.packages: tuple[str, ...] = ()
        self.facts: tuple[Equipment, ...] = ()
        self._asked: tuple[frozenset[str], frozenset[str], int] = frozenset(), frozenset(), -1
        self._problem = ""
        self._thread = threading.Thread()

    def follow(self, modules: frozenset[str], wanted: frozenset[str], idle_at_ms: int) -> None:
        """``modules``: of the workers here. ``wanted``: packages. ``idle_at_ms``: the time; 0 on a host with a slot."""
        asked = modules, wanted, max(self._asked[2], idle_at_ms // AGAIN_MS)
        if asked != self._asked and not self._thread.is_alive():
            self._asked = asked
            self._thread = start_thread("lmres-equipment", lambda: self._read(modules, wanted), self._fail)

    def _read(self, modules: frozenset[str], wanted: frozenset[str]) -> None:
        self.packages = packages_of(modules) if modules else ()
        self.facts = (Equipment(node_id="", incarnation="", parts=read_parts(wanted)),)

    def _fail(self, error: BaseException) -> None:
        """Damaged metadata can raise any exception."""
        if repr(error) != self._problem:
            self._problem = repr(error)
            log.warning("this host is not compared with the others: %r", error)


def packages_of(modules: Collection[str]) -> tuple[str, ...]:
    """Return the packages that have one of these modules. The files decide, because packages share namespaces."""
    found = set()
    for package in metadata.distributions():
        lines = (package.read_text("RECORD") or package.read_text("top_level.txt") or "").splitlines()
        paths = (line.partition(",")[0].partition(".") for line in lines)
        names = (stem for stem, _, ending in paths if ending in ("", "py") or ending.endswith("so"))
        if any(name.removesuffix("/__init__").replace("/", ".") in modules for name in names):
            found.add(package.name)
    return tuple(sorted(filter(None, found)))


def read_parts(packages: Collection[str]) -> dict[str, str]:
    parts = {name: next((str(p.version) for p in metadata.distributions(name=name)), "none") for name in packages}
    ports = rdma.active_text(readers.read_ports())
    return {**parts, "Python": platform.python_version(), "GPU driver": readers.read_driver(), "RDMA ports": ports}
