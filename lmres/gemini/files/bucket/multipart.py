"""Upload a large object in concurrent parts, using the four requests that S3 and Google's XML API share.

A single connection carries only tens of megabytes per second, so throughput depends on the number of parts in flight.
That number starts small and adapts to the observed speed, because on a slow link many concurrent parts would all time
out together.
"""

import contextlib
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Mapping, Sequence

from lmres.gemini.files.bucket.client import BucketClient, FillCallback, part_bytes
from lmres.gemini.files.bucket.parallel import run_in_parallel
from lmres.gemini.files.storage_path import Url
from lmres.gemini.memory import measure_headroom

MIN_IN_FLIGHT = 8
MAX_IN_FLIGHT = 64
"""The maximum number of parts in flight, across all uploads of a client."""
FAST_PART_S = 4.0
_MEMORY_SHARE = 1 / 16
_COPIES_PER_PART = 3  # how often each part is held in memory, including the backend's copies

PartReceipt = Mapping[str, str]
"""What the service needs to accept an uploaded part when the upload is completed: ``ETag``, and maybe a checksum."""


class PartWindow:
    """An adaptive semaphore that limits the number of parts in flight.

    Each fast part widens the window by one, up to ``max_size``. Each slow part narrows it, down to ``MIN_IN_FLIGHT``.
    """

    def __init__(self, max_size: int) -> None:
        self.size = MIN_IN_FLIGHT
        self.max_size = max_size
        self._in_flight = 0
        self._changed = threading.Condition()

    def acquire(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._in_flight < self.size)
            self._in_flight += 1

    def release(self, *, was_fast: bool) -> None:
        with self._changed:
            self._in_flight -= 1
            change = 1 if was_fast else -1
            self.size = max(MIN_IN_FLIGHT, min(self.max_size, self.size + change))
            self._changed.notify_all()


class MultipartClient(BucketClient, ABC):
    """Base class of the clients that upload parts concurrently.

    All uploads of a client share one ``PartWindow``, whose growth is limited to a small share of the free memory.
    """

    def __init__(self, root: Url) -> None:
        super().__init__(root)
        parts_in_budget = measure_headroom(0, _MEMORY_SHARE).limit // (_COPIES_PER_PART * part_bytes(0))
        self.window = PartWindow(max(MIN_IN_FLIGHT, min(MAX_IN_FLIGHT, parts_in_budget)))
        self._pending_aborts: deque[tuple[Url, str]] = deque(maxlen=1000)

    @abstractmethod
    def _create_upload(self, url: Url) -> str | None:
        """Start a multipart upload and return its id, or return None to fall back to a sequential upload."""

    @abstractmethod
    def _upload_part(self, url: Url, upload_id: str, number: int, data: bytearray) -> PartReceipt:
        """Upload one part.

        Args:
            url: The destination object.
            upload_id: The id from ``_create_upload``.
            number: The part number, starting at 1.
            data: The contents of the part.
        """

    @abstractmethod
    def _complete_upload(self, url: Url, upload_id: str, receipts: Sequence[tuple[int, PartReceipt]]) -> None:
        """Assemble the object from the parts with the given numbers and receipts."""

    @abstractmethod
    def _abort_upload(self, url: Url, upload_id: str) -> None:
        """Abort an upload and delete its parts, in a single attempt with a short timeout."""

    def upload(self, url: Url, length: int, fill: FillCallback) -> None:
        super().upload(url, length, fill)
        with contextlib.suppress(IndexError):
            for _ in range(len(self._pending_aborts)):  # the service works again, so retry the deferred aborts
                self._abort_or_defer(*self._pending_aborts.popleft())

    def upload_parts(self, url: Url, length: int, part_size: int, fill: FillCallback) -> None:
        """Upload a large object in concurrent parts, and abort the upload if it fails.

        Args:
            url: The destination object.
            length: The size of the object in bytes.
            part_size: The size of each uploaded part in bytes.
            fill: Supplies the contents in order, to one thread at a time.
        """
        upload_id = self._create_upload(url)
        receipts = dict[int, PartReceipt]()
        if upload_id is None:
            super().upload_parts(url, length, part_size, fill)
            return

        def read_parts() -> Iterator[tuple[int, bytearray]]:
            for number, start in enumerate(range(0, length, part_size), 1):
                self.window.acquire()
                try:
                    data = bytearray(min(part_size, length - start))
                    fill(memoryview(data))
                except BaseException:
                    self.window.release(was_fast=False)
                    raise
                yield number, data

        def send(part: tuple[int, bytearray]) -> None:
            number, data = part
            start_s = time.monotonic()
            try:
                receipts[number] = self._upload_part(url, upload_id, number, data)
            finally:
                self.window.release(was_fast=number in receipts and time.monotonic() - start_s < FAST_PART_S)

        try:
            run_in_parallel(send, read_parts(), self.window.max_size)
            self._complete_upload(url, upload_id, sorted(receipts.items()))
        except BaseException:
            self._abort_or_defer(url, upload_id)
            raise

    def _abort_or_defer(self, url: Url, upload_id: str) -> None:
        """Abort an upload now, or else after the next successful upload. Its parts are billed until then."""
        try:
            self._abort_upload(url, upload_id)
        except OSError as error:
            if "NoSuchUpload" not in str(error) and not isinstance(error, (FileNotFoundError, PermissionError)):
                self._pending_aborts.append((url, upload_id))
