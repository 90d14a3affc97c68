"""Single requests to a file system of fsspec. Each has a time limit, and is repeated if its failure may pass.

The pauses between tries are random and grow, as all three services ask for. They are longer after throttling.
"""

from __future__ import annotations

import contextlib
import errno
import inspect
import logging
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from lmres.gemini.files.bucket.failures import TRANSIENT_KINDS, StoreRefusal, classify_error, translate_error
from lmres.gemini.files.bucket.parallel import call_with_timeout
from lmres.gemini.files.storage_path import Url
from lmres.system.storage_url import SERVICES, missing_backend_message

if TYPE_CHECKING:
    from fsspec.spec import AbstractFileSystem

T = TypeVar("T")
FillCallback = Callable[[memoryview], None]
"""Puts the next bytes of a file into the memory. It raises an error instead of giving the last of wrong bytes."""

MAX_ATTEMPTS = 5
BACKOFF_S = 0.25
THROTTLED_BACKOFF_S = 1.0
RETRY_WINDOW_S = 30.0
"""No try but the second begins after this time."""
REQUEST_TIMEOUT_S = 60.0
MIN_BYTES_PER_S = 256 << 10
PART_BYTES = 16 << 20
MAX_PARTS = 10_000
ABORT_TIMEOUT_S = 5.0
_RECONNECT_AFTER_S = 10.0
_AZURE_BLOCKS = 4
_jitter = random.SystemRandom()  # hosts must not pause alike, and the program's generator must stay untouched


@dataclass(frozen=True, slots=True)
class BucketEntry:
    """A file, or a folder if ``size`` is None. ``version`` changes with the content; empty if the store has none."""

    size: int | None
    version: str = ""


def part_bytes(length: int) -> int:
    """Return the size of the parts of an upload, in whole MiB."""
    min_part_mib = -(-length // (MAX_PARTS << 20))  # rounded up
    return max(PART_BYTES, min_part_mib << 20)


def request_timeout_s(length: int = 0) -> float:
    return REQUEST_TIMEOUT_S + length / MIN_BYTES_PER_S


class BucketClient:
    """The connection to one bucket or server, for any thread. Methods raise the errors of ``failures.translate_error``."""

    reports_http_status = False
    """Whether each error that comes from the store has its HTTP status."""

    def __init__(self, root: Url) -> None:
        self.root = root
        self._service = SERVICES.get(root.scheme)
        self.is_object_store = self._service is not None
        """An object store: it has no folders, and an object appears as a whole."""
        self._is_azure = self._service is not None and self._service.extra == "azure"
        self._lock = threading.Lock()
        self._fs: AbstractFileSystem | None = None
        self._connected_at_s = 0.0

    def options(self, configured: dict[str, object]) -> dict[str, object]:
        """Return the arguments for the back end. ``configured``: those in the user's configuration of fsspec."""
        timeouts: dict[str, object] = {"connection_timeout": 10, "read_timeout": int(REQUEST_TIMEOUT_S)}
        if not self._is_azure:
            return {}
        return {**timeouts, "max_concurrency": _AZURE_BLOCKS, **configured}

    def _key(self, url: Url) -> str:
        return str(url)[len(str(self.root)) + 1 :]

    def _connect(self) -> AbstractFileSystem:
        import fsspec

        configured = {}
        if self._service is not None:
            # Without a handler, Python prints the back end's errors with their signed URLs.
            logging.getLogger(self._service.package).addHandler(logging.NullHandler())
            configured = fsspec.config.conf.get(self._service.section, {})
        options = self.options(configured)
        fs, _ = fsspec.url_to_fs(f"{self.root}/", **options, use_listings_cache=False, skip_instance_cache=True)
        return fs

    def request(self, url: Url, call: Callable[[AbstractFileSystem], T], *, max_attempts: int | None = None) -> T:
        """Return the result of a call that gets the file system."""
        deadline_s = time.monotonic() + RETRY_WINDOW_S
        attempts = 0
        while True:
            fs = None
            try:
                with self._lock:
                    if self._fs is None:
                        connected = call_with_timeout(REQUEST_TIMEOUT_S, self._connect)
                        self._connected_at_s = time.monotonic()
                        self._fs = connected
                    fs = self._fs
                return call(fs)
            except ImportError as error:
                problem = (
                    missing_backend_message(str(url)) or f"failed to import a package for {url.scheme}:// URLs: {error}"
                )
                raise StoreRefusal(errno.EACCES, problem) from None
            except Exception as error:
                kind = classify_error(error, may_be_absent=fs is not None and not self.reports_http_status)
                last_error = translate_error(kind, error, url)

            # A back end keeps the login that it found first, and some never connect again.
            is_stale = kind == "refused" or (kind in TRANSIENT_KINDS and not self.is_object_store)
            if kind == "no login" or (is_stale and time.monotonic() > self._connected_at_s + _RECONNECT_AFTER_S):
                self._fs = None

            attempts += 1
            is_out_of_time = attempts > 1 and time.monotonic() > deadline_s
            if kind not in TRANSIENT_KINDS or attempts >= (max_attempts or MAX_ATTEMPTS) or is_out_of_time:
                raise last_error
            backoff_s = THROTTLED_BACKOFF_S if kind == "throttled" else BACKOFF_S
            time.sleep(_jitter.uniform(0, backoff_s) * 2 ** (attempts - 1))

    def _call(self, method: str, url: Url, *arguments: object, length: int = 0, **options: object) -> Any:
        def call(fs: AbstractFileSystem) -> object:
            operation = partial(getattr(fs, method), fs._strip_protocol(str(url)), *arguments, **options)
            if inspect.iscoroutinefunction(getattr(operation.func, "__wrapped__", None)):  # fsspec can cancel it
                return operation(timeout=request_timeout_s(length))
            return call_with_timeout(request_timeout_s(length), operation)

        return self.request(url, call)

    def list(self, folder: Url) -> dict[str, BucketEntry]:
        """Return all entries of a folder, and none if it does not exist."""
        try:
            listing = self._call("ls", folder, detail=True)
        except FileNotFoundError:
            try:
                if self.is_object_store:
                    self._call("info", self.root)
            except FileNotFoundError as error:
                raise translate_error("no bucket", error, self.root) from None
            except PermissionError:
                pass  # the right to use objects does not include the right to see their bucket
            return {}

        folder_path = self.request(folder, lambda fs: fs._strip_protocol(str(folder))).strip("/")
        names = ((info["name"].strip("/"), info) for info in listing)
        return {name.rpartition("/")[2]: _parse_entry(info) for name, info in names if name != folder_path}

    def entry(self, url: Url) -> BucketEntry:
        return _parse_entry(self._call("info", url))

    def get(self, url: Url, start: int, end: int) -> bytes:
        data: bytes = self._call("cat_file", url, start=start, end=end, length=end - start)
        return data

    def put(self, url: Url, data: bytes) -> None:
        self._make_parent(url)
        self._call("pipe_file", url, data, length=len(data))

    def upload(self, url: Url, length: int, fill: FillCallback) -> None:
        """Write a file of any length. In an object store, it stays as it was if that fails."""
        size = part_bytes(length)
        if length <= size:
            data = bytearray(length)
            fill(memoryview(data))
            self.put(url, bytes(data))
        else:
            self.upload_parts(url, length, size, fill)

    def upload_parts(self, url: Url, length: int, part_size: int, fill: FillCallback) -> None:
        """Write through the file of the back end. It repeats requests itself: only it knows what has arrived."""

        def request_once(call: Callable[[AbstractFileSystem], T], custom_timeout_s: float = 0) -> T:
            result: T = self.request(
                url,
                lambda fs: call_with_timeout(custom_timeout_s or request_timeout_s(chunk_bytes), partial(call, fs)),
                max_attempts=1,
            )
            return result

        chunk_bytes = part_size
        if self._is_azure:
            chunk_bytes *= _AZURE_BLOCKS

        self._make_parent(url)
        file = request_once(lambda fs: fs.open(str(url), "wb", block_size=part_size))
        try:
            buffer = memoryview(bytearray(min(chunk_bytes, length)))
            for start in range(0, length, chunk_bytes):
                fill(buffer[: length - start])
                request_once(lambda _: file.write(buffer[: length - start]))  # noqa: B023  (it is called at once)
            request_once(lambda _: file.close())
        except BaseException:
            if self.is_object_store:
                file.closed = True  # or the garbage collector would complete the object with the bytes so far
            with contextlib.suppress(OSError):  # the first error is reported
                request_once(lambda _: file.discard() if self.is_object_store else file.close(), ABORT_TIMEOUT_S)
            raise

    def _make_parent(self, url: Url) -> None:
        if not self.is_object_store:  # there it would create the bucket
            self._call("makedirs", url.parent, exist_ok=True)

    def remove(self, url: Url) -> None:
        with contextlib.suppress(FileNotFoundError):
            self._call("rm_file", url)

    def remove_empty(self, folder: Url) -> None:
        """Remove what stands for a folder without files. A writer may have filled it again, so failure is no error."""

        def remove(fs: AbstractFileSystem) -> None:
            if self._service is None:
                fs.rmdir(str(folder))
            else:  # Google's hierarchical buckets keep folders, and others reject this. Older gcsfs has no such rmdir.
                fs.call("DELETE", "b/{}/folders/{}", self.root.name, f"{self._key(folder)}/")

        if self._service is None or self._service.extra == "gcs":
            with contextlib.suppress(OSError):
                self.request(
                    folder, lambda fs: call_with_timeout(REQUEST_TIMEOUT_S, partial(remove, fs)), max_attempts=1
                )


def _parse_entry(info: dict[str, Any]) -> BucketEntry:
    version = info.get("generation") or info.get("etag") or info.get("ETag") or ""
    return BucketEntry(info["size"] if info["type"] == "file" else None, str(version))
