"""Pass on what the workers note about the program's files: each rank's journal, and rank 0's record of its saves.

A worker writes its notes into this host's state directory, so that no shared disk can stall it. They reach other hosts
through the store, and the next job beside the checkpoints or beside a state that is set aside.
"""

import contextlib
import json
import logging
from collections.abc import Iterable, Mapping
from pathlib import Path

from lmres.errors import StoreUnavailable
from lmres.gemini.files.layout import JOURNAL_PREFIX, SAVES_NAME
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.storage_path import StoragePath, to_storage_path
from lmres.outputs.journal import ALL_NOTES, SAVES, node_file
from lmres.rendezvous.agent.context import AgentContext, start_thread
from lmres.store.api import MAX_TXN_OPS, Get, Put, Range, Store, Txn
from lmres.system.atomic_files import write_atomically

log = logging.getLogger("lmres")

MAX_EXCHANGING_RANKS = 256
"""In a larger run, only the host of rank 0 gets all journals. Any other gets that of rank 0, and its own."""
_STORE_TIMEOUT_MS = 2_000


class RunNotes:
    """The notes that this node knows. Its methods may block on a disk, and must not run at the same time.

    Attributes:
        texts: The newest known text of each note, by its rank or ``SAVES``.
    """

    def __init__(self, context: AgentContext, store: Store) -> None:
        self.texts: dict[str, str] = {}
        self._context = context
        self._store = store
        self._prefix = context.agent.keys.outputs
        self._own: list[str] = []
        self._folder: StoragePath | None = None
        self._in_store: dict[str, str] = {}
        self._in_files: dict[str, str] = {}
        self._is_uploading = False

    def assign(self, ranks: range, run_folder: str) -> None:
        """Name this node's ranks, and the folder of the run's checkpoints if there is one."""
        self.read_own()
        self._own = _names_of(ranks)
        self._folder = to_storage_path(run_folder) if run_folder else None

    def read_own(self) -> None:
        self.texts |= _read_node_files(self._context, self._own)

    def _unwritten(self, written: Mapping[str, str]) -> dict[str, str]:
        return {name: text for name in self._own if (text := self.texts.get(name)) not in (None, written.get(name))}

    def publish(self) -> None:
        self.write_files()
        changed = list(self._unwritten(self._in_store).items())[:MAX_TXN_OPS]
        if changed:
            puts = tuple(Put(key=self._prefix + name, value=text) for name, text in changed)
            with contextlib.suppress(StoreUnavailable):  # the next snapshot tries again
                self._store.transact(Txn(success=puts), timeout_ms=_STORE_TIMEOUT_MS)
                self._in_store.update(changed)

    def write_files(self, *, is_last: bool = False) -> None:
        """Write the changed notes beside the checkpoints. A bucket gets the journals only at the end of the job."""
        folder = self._folder
        changed = self._unwritten(self._in_files)
        if folder is None:
            return
        if isinstance(folder, Path) or is_last:
            self._write(folder, changed)
        elif SAVES in changed and not self._is_uploading:
            self._is_uploading = True
            start_thread("lmres-notes", lambda: self._write(folder, {SAVES: changed[SAVES]}), _log_upload_failure)

    def _write(self, folder: StoragePath, texts: Mapping[str, str]) -> None:
        try:
            with contextlib.suppress(FileNotFoundError):  # the run has no checkpoints yet
                _write_beside(folder, texts)
                self._in_files.update(texts)
        finally:
            self._is_uploading = False

    def collect(self, world_size: int, *, is_new_job: bool) -> None:
        """Get the notes of other hosts and of earlier jobs, and leave them for the workers."""
        gets_all = "0" in self._own or world_size <= MAX_EXCHANGING_RANKS
        wanted = _names_of(range(world_size)) if gets_all else ["0", SAVES, *self._own]
        gets = [Get(key=self._prefix + name) for name in wanted][:MAX_TXN_OPS]
        with contextlib.suppress(StoreUnavailable):  # each rank still has its own journal, in its snapshot
            txn = Txn(success=(Range(prefix=self._prefix),) if gets_all else tuple(gets))
            reads = self._store.transact(txn, timeout_ms=_STORE_TIMEOUT_MS).reads
            self._in_store = {entry.key.rpartition("/")[2]: entry.value for read in reads for entry in read}
            self.texts |= self._in_store
        if (folder := self._folder) is not None and (is_new_job or not self.texts):
            for name in wanted if isinstance(folder, Path) else ["0", SAVES, *self._own]:  # each request takes long
                if name not in self.texts:
                    with contextlib.suppress(FileNotFoundError):
                        self.texts[name] = open_storage(folder).read_small(folder / _file_name(name)).decode()
        self.read_own()
        write_atomically(_node_file(self._context, ALL_NOTES), json.dumps(self.texts).encode())
        if SAVES in self.texts:
            write_atomically(_node_file(self._context, SAVES), self.texts[SAVES].encode())


def leave_beside_state(context: AgentContext, ranks: Iterable[int], run_folder: StoragePath) -> None:
    """Write the notes of these ranks beside a state that is set aside outside the checkpoint directory."""
    names = _names_of(ranks)
    try:
        collected = _read_node_files(context, [ALL_NOTES])
        texts = json.loads(collected.get(ALL_NOTES, "{}")) | _read_node_files(context, names)
        _write_beside(run_folder, {name: texts[name] for name in names if name in texts})
    except OSError as error:
        log.warning("failed to note in %s which files the program has written: %s", run_folder, error)


def _names_of(ranks: Iterable[int]) -> list[str]:
    names = list(map(str, ranks))
    return [*names, SAVES] if "0" in names else names


def _file_name(name: str) -> str:
    return SAVES_NAME if name == SAVES else JOURNAL_PREFIX + name


def _node_file(context: AgentContext, name: str) -> Path:
    return node_file(context.state_dir, context.start_time_s, name)


def _read_node_files(context: AgentContext, names: Iterable[str]) -> dict[str, str]:
    texts = {}
    for name in names:
        with contextlib.suppress(FileNotFoundError):  # the worker has not written it yet
            texts[name] = _node_file(context, name).read_text()
    return texts


def _write_beside(folder: StoragePath, texts: Mapping[str, str]) -> None:
    for name, text in texts.items():
        path = folder / _file_name(name)
        if isinstance(path, Path):
            write_atomically(path, text.encode())
        else:
            open_storage(path).put(path, text.encode())


def _log_upload_failure(error: BaseException) -> None:
    log.debug("failed to record the program's checkpoint, which the next snapshot tries again: %s", error)
