"""Start the same worker cold and from a fork server."""

from __future__ import annotations

import os
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from lmres.link.environment import bootstrap_env
from lmres.rendezvous.workers import warm_start
from lmres.rendezvous.workers.process import ForkedChild, WorkerProcess
from lmres.rendezvous.workers.warm_start import ForkServer
from tests.contract.rendezvous.workers_kit import Watched
from tests.support.processes import gone
from tests.support.waiting import BOUND_S, until

SOME = ("json", "decimal", "multiprocessing", "logging", "concurrent.futures")


@dataclass(frozen=True)
class Ran:
    status: int
    out: str
    err: str
    reports: list[str]


class Pair:
    """Workers that are started with a fork server, and the callbacks of the server."""

    def __init__(
        self, folder: Path, modules: tuple[str, ...] = SOME, min_available_bytes: int = 0, **options: Any
    ) -> None:
        self.folder = folder
        self.token = os.urandom(8).hex()
        self.spawned: list[int] = []
        self.gone: list[int] = []
        self._memory = mock.patch.object(warm_start, "MIN_AVAILABLE_BYTES", min_available_bytes)
        self._memory.start()
        guardian: Any = SimpleNamespace(register=self.spawned.append, unregister=self.gone.append)
        self.server = ForkServer(guardian, token=self.token, **{"launch": None, "preload": False, **options})
        self.server.add_imports(modules)
        self.server.start()
        self.watched = Watched(token=self.token, prepare_env=bootstrap_env, fork_server=self.server)
        self.program = folder / "program"
        self.program.mkdir()

    @property
    def pid(self) -> int | None:
        """That of the server."""
        server = self.server._server
        return server.child.pid if server is not None else None

    def write(self, name: str, text: str) -> str:
        file = self.program / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(textwrap.dedent(text))
        return str(file)

    def launch(self, *args: str, env: dict[str, str] | None = None) -> WorkerProcess:
        full = {"PYTHONPATH": "", "OMP_NUM_THREADS": "1", "RANK": "0", "PYTHONHASHSEED": "7", **(env or {})}
        with (self.folder / "out").open("w") as out, (self.folder / "err").open("w") as err:
            return self.watched.launch(sys.executable, "-u", *args, env=full, stdout=out, stderr=err)

    def finish(self, worker: WorkerProcess) -> Ran:
        if "crashed" in self.reports(worker):
            worker.release()
        status = worker.wait(BOUND_S)
        until(lambda: "exit" in self.watched.order, "the exit is seen")
        order, self.watched.order[:] = self.watched.order[:-1], []
        order = [kind for kind in order if kind != "attach_resolved"]  # the monitor adds that one
        return Ran(status, (self.folder / "out").read_text(), (self.folder / "err").read_text(), order)

    def reports(self, worker: WorkerProcess) -> list[str]:
        until(lambda: "holding" in self.watched.order or worker.exit_status() is not None, "the worker's end")
        return self.watched.order

    def warm_up(self) -> None:
        self.server.refresh()
        try:
            until(lambda: self.server.ready and not self.server._needs_refresh, "the fork server is ready")
        except AssertionError as error:
            raise AssertionError(f"{error}: {self.server._logged} {(self.folder / 'err').read_text()}") from None

    def both(self, *args: str, env: dict[str, str] | None = None) -> tuple[Ran, Ran]:
        """Run the same launch cold and then warm."""
        cold = self.finish(self.launch(*args, env=env))
        self.warm_up()
        worker = self.launch(*args, env=env)
        assert forked(worker), f"it started cold: {self.server._logged}"
        return cold, self.finish(worker)

    def is_warm(self, *args: str, env: dict[str, str] | None = None) -> bool:
        """Run the launch again, and return whether its worker was forked."""
        worker = self.launch(*args, env=env)
        self.finish(worker)
        return forked(worker)

    def close(self) -> None:
        self.watched.close()
        self.server.close()
        self._memory.stop()
        assert self.pid is None
        assert all(gone(pid) for pid in self.spawned)


def forked(worker: WorkerProcess) -> bool:
    """Return whether the worker came from the fork server."""
    return isinstance(worker._child, ForkedChild)
