"""The only change to torch: its workers are started by the monitor.

torch calls ``SubprocessHandler._popen(self, args, env)`` to get the ``Popen`` that it then polls and kills. The
replacement asks the monitor for it. The method is replaced once in this process. While no monitor is installed, it
calls torch's own code.
"""

from __future__ import annotations

import inspect
import threading

from lmres.errors import ConfigError
from lmres.rendezvous.workers.monitor import WorkerMonitor
from lmres.system.torch_names import unsupported

_EXPECTED = ("self", "args", "env")
_lock = threading.Lock()
_current: WorkerMonitor | None = None


def install(monitor: WorkerMonitor) -> None:
    """Start torch's workers through ``monitor`` from now on.

    Raises ``ConfigError`` if this version of torch starts workers in an unknown way, and ``RuntimeError`` if another
    monitor is still installed in this process.
    """
    global _current
    with _lock:
        if _current not in (None, monitor):
            raise RuntimeError("another agent in this process already starts the workers: uninstall its monitor first")
        _replace()
        _current = monitor


def uninstall(monitor: WorkerMonitor) -> None:
    """Let torch start its workers itself again, if ``monitor`` is the installed one."""
    global _current
    with _lock:
        if _current is monitor:
            _current = None


def _replace() -> None:
    from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler

    handler_class = getattr(subprocess_handler, "SubprocessHandler", None)
    original = getattr(handler_class, "_popen", None)
    if getattr(original, "lmres", False):
        return
    parameters = tuple(inspect.signature(original).parameters) if callable(original) else None
    if handler_class is None or original is None or parameters != _EXPECTED:
        raise ConfigError(unsupported(f"has SubprocessHandler._popen with parameters {parameters}, not {_EXPECTED}"))

    def _popen(self: subprocess_handler.SubprocessHandler, args: tuple[str, ...], env: dict[str, str]) -> object:
        monitor = _current
        if monitor is None:
            return original(self, args, env)
        # torch sets these attributes before the call. An AttributeError here means that torch has changed.
        return monitor.launch(args, env, local_rank=self.local_rank_id, stdout=self._stdout, stderr=self._stderr)

    _popen.lmres = True  # type: ignore[attr-defined]
    handler_class._popen = _popen
