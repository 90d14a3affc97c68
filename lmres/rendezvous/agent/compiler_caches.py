"""Carry the bundles of ``adapters.runtime.compiled`` through the store, from the hosts that train to the standbys.

A bundle is named by its contents, and most hosts make the same ones. The agent that adds a name to the *index* writes
that bundle, in pieces; all other agents only read the index. A bundle is code that a worker will run. So a run shares
them only if it has a secret, or if its store is on the loopback address.

All of it runs in a thread and a connection of its own. A failure costs only the time to compile.
"""

import base64
import logging
import shutil
import threading
import zlib
from pathlib import Path

import msgspec

from lmres.errors import StoreError, StoreUnavailable
from lmres.link.files import BUNDLE_SUFFIX, MADE, RECEIVED
from lmres.rendezvous.agent.context import AgentContext
from lmres.rendezvous.protocol.records import RunConfig
from lmres.store.api import Compare, Get, Put, StoreClient, StoreEntry, Txn

log = logging.getLogger("lmres")

PIECE_CHARS = 512 << 10
MAX_CHARS = 96 << 20
"""Of all bundles of a run, in base64. The store process holds 256 MiB."""
MAX_BUNDLES = 512
REQUEST_MS = 10_000
PAUSE_S = 1.0
NOT_SHARED = "the compilers' caches are not shared, so a standby has to compile: %s"


class _Entry(msgspec.Struct, frozen=True, array_like=True):
    writer: str
    chars: int


class CompilerCaches:
    """Publishes and fetches the bundles of one agent. Any thread may call it. Its own begins when needed."""

    def __init__(self, context: AgentContext, store: StoreClient) -> None:
        """``store``: a connection of its own."""
        self._context = context
        self._store = store
        self._made = context.state_dir / MADE
        self._received = context.state_dir / RECEIVED
        self._prefix = f"{context.agent.keys.base}compiled/"
        self._wake = threading.Event()
        self._closing = threading.Event()
        self._starts = threading.Lock()
        self._wanted_in = 0  # the generation of an open request
        self._shared: set[str] = set()
        shutil.rmtree(self._made.parent, ignore_errors=True)
        try:
            for folder in (self._received, self._made):
                folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            log.warning(NOT_SHARED, error)

    def fetch(self, generation: int) -> None:
        """Get the bundles that this host lacks, soon."""
        self._wanted_in = generation
        self.publish()

    def publish(self) -> None:
        """Offer the bundles that the workers have made, soon."""
        self._wake.set()
        if self._starts.acquire(blocking=False):
            threading.Thread(target=self._run, name="lmres-compiled", daemon=True).start()

    def close(self) -> None:
        self._closing.set()
        self._wake.set()
        self._store.close()
        shutil.rmtree(self._made.parent, ignore_errors=True)

    def _run(self) -> None:
        while self._wake.wait() and not self._closing.is_set():
            self._wake.clear()
            try:
                for path in sorted(self._made.glob(f"*{BUNDLE_SUFFIX}")):
                    self._publish(path)
                if self._wanted_in:
                    self._fetch()
                    self._wanted_in = 0
            except StoreUnavailable:
                self._wake.set()
            except (StoreError, OSError, ValueError, zlib.error, msgspec.MsgspecError) as error:
                if not self._closing.is_set():
                    log.warning(NOT_SHARED, error)
                return
            self._closing.wait(PAUSE_S)

    def _get(self, key: str) -> StoreEntry | None:
        (found,) = self._store.transact(Txn(success=(Get(key=key),)), timeout_ms=REQUEST_MS).reads
        return found[0] if found else None

    def _index(self) -> tuple[dict[str, _Entry], int]:
        """Return the bundles by name, and the revision of that list."""
        found = self._get(f"{self._prefix}index")
        if found:
            return (msgspec.json.decode(found.value, type=dict[str, _Entry]), found.mod_revision)
        return ({}, 0)

    def _put(self, name: str, value: str, *compares: Compare) -> bool:
        """Write a key, unless the run has ended and its keys are gone."""
        config = self._get(self._context.agent.keys.of(RunConfig))
        if config is None:
            return False
        compares = (*compares, Compare(key=config.key, mod_revision=config.mod_revision))
        txn = Txn(compares=compares, success=(Put(key=self._prefix + name, value=value),))
        return self._store.transact(txn, timeout_ms=REQUEST_MS).succeeded

    def _publish(self, path: Path) -> None:
        name = path.stem
        me = self._context.me.node_id
        index, revision = self._index()
        if name not in self._shared and (name not in index or index[name].writer == me):  # an answer may have been lost
            text = base64.b64encode(zlib.compress(path.read_bytes(), 1)).decode()
            index[name] = _Entry(me, len(text))
            if len(index) > MAX_BUNDLES or sum(each.chars for each in index.values()) > MAX_CHARS:
                warning = "the store has no room for %d KiB more of compiled code: a standby has to compile it"
                log.warning(warning, len(text) >> 10)
            else:
                unchanged = Compare(key=f"{self._prefix}index", mod_revision=revision)
                pieces = ((f"{name}/{at}", text[at : at + PIECE_CHARS]) for at in range(0, len(text), PIECE_CHARS))
                if not (
                    self._put("index", msgspec.json.encode(index).decode(), unchanged)
                    and all(self._put(*each) for each in pieces)
                ):
                    self._wake.set()
                    return
        self._shared.add(name)
        path.unlink()

    def _fetch(self) -> None:
        for name, entry in self._index()[0].items():
            keys = [f"{self._prefix}{name}/{at}" for at in range(0, entry.chars, PIECE_CHARS)]
            if name in self._shared or not name.isalnum() or not keys or self._get(keys[-1]) is None:  # not yet written
                continue
            text = "".join(found.value for found in map(self._get, keys) if found is not None)
            unfinished = self._received / name
            size = unfinished.write_bytes(zlib.decompress(base64.b64decode(text, validate=True)))
            unfinished.replace(unfinished.with_suffix(BUNDLE_SUFFIX))
            self._shared.add(name)
            self._context.events.emit("compiled_received", self._wanted_in, from_node=entry.writer, bytes=size)
