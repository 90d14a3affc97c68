"""Let workers finish a checkpoint of the program before they are stopped. A torn file would fail every later start.

The agent decides from outside, by the worker's progress page and its open files. A worker *writes* if:

- its main thread is in a function that saves (``torch.save``, safetensors, DCP, ``save_pretrained``) and does not wait
  for other ranks there;
- or it has a file open for writing that it does not keep open (``lmres.link.files``), while its main thread runs the
  program's own code or another thread is in a function that saves.

A checkpoint may have several files, and a rename after them. So a worker that has written goes on until it computes,
loads a batch or waits for other ranks, but for at most ``BETWEEN_FILES_NS``. A worker that hangs is not waited for.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Sequence

from lmres.link.files import checksum, written_files
from lmres.rendezvous.workers.process import WorkerProcess
from lmres.rendezvous.workers.proctree import read_process
from lmres.rendezvous.workers.progress import PageView

log = logging.getLogger("lmres")

BETWEEN_FILES_NS = 2_000_000_000
_POLL_S = 0.02
_OWN_CODE = frozenset({"start", "user", "checkpoint_io", "end"})


def await_saves(workers: Sequence[WorkerProcess], end_s: Callable[[], float]) -> None:
    """Wait until no worker is saving, or until the monotonic clock reaches ``end_s()``."""
    saves, told = [_Saving(worker) for worker in workers], set[_Saving]()
    while busy := [save for save in saves if save.poll()]:
        left_s = end_s() - time.monotonic()
        if left_s <= 0:
            for save in busy:
                log.warning("%s, but its time is over (workers.save_grace_s); the checkpoint may be incomplete", save)
            return
        for save in busy:
            if save not in told:
                told.add(save)
                log.info("%s; waiting for up to %.0f s before the workers are stopped", save, left_s)
        time.sleep(_POLL_S)


class _Saving:
    """Follows what one worker saves."""

    def __init__(self, worker: WorkerProcess) -> None:
        self._worker = worker
        self._files: list[str] = []
        self._wrote_ns = 0
        self._left_ns = 0
        """When the worker was last seen doing something else."""
        self._in_background = False

    def __str__(self) -> str:
        files = f" ({', '.join(self._files[:3])})" if self._files else ""
        return f"rank {self._worker.place.rank} is writing a checkpoint{files}"

    def poll(self) -> bool:
        """Inspect the worker. Return whether it writes, or may be between two files."""
        worker, now_ns = self._worker, time.monotonic_ns()
        process, view = read_process(worker.training_pid), worker.progress.look(worker.training_pid)
        if view is None or process is None or process.state in "TtZX" or worker.is_overdue:
            return False
        in_own_code = view.phase in _OWN_CODE and not worker.reported.failed
        if self._find_writes(view, in_own_code=in_own_code):
            self._wrote_ns, self._in_background = now_ns, not in_own_code
            return True
        wrote_ns = max(self._wrote_ns, view.saved_ns)
        if not (in_own_code or view.saves or self._in_background):
            self._left_ns = now_ns
        has_moved_on = max(self._left_ns, view.step_ns) > wrote_ns
        return not has_moved_on and now_ns - wrote_ns < BETWEEN_FILES_NS

    def _find_writes(self, view: PageView, *, in_own_code: bool) -> bool:
        kept_open = self._worker.reported.kept_open
        files = []
        if kept_open is not None and (in_own_code or view.saves):  # before the first step, any file may be a log
            files = [path for path in written_files(self._worker.training_pid) if checksum(path) not in kept_open]
        self._files = files or self._files
        return bool(files) or (view.saves > 0 and view.phase == "checkpoint_io")
