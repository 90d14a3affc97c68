"""Upload a large object in parts, many at once. S3 and Google's XML API have the same four requests for that.

One connection carries only some tens of megabytes a second, so the rate depends on the parts in flight. Their number
begins small and follows the store: on a slow link many parts would all end late, and time out together.
"""

import contextlib
import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterator, Sequence

from lmres.gemini.files.bucket.client import BucketClient, FillCallback, part_bytes
from lmres.gemini.files.bucket.parallel import run_in_parallel
from lmres.gemini.files.storage_path import Url
from lmres.gemini.memory import measure_headroom

MIN_IN_FLIGHT = 8
MAX_IN_FLIGHT = 64
"""Parts, for all uploads of a client together."""
FAST_PART_S = 4.0
_MEMORY_SHARE = 1 / 16
_COPIES_PER_PART = 3  # of each part, in our memory and in that of the back end


class PartWindow:
    """Bounds the parts in flight. Each quick part allows one more, up to ``most``, and each slow one takes one away."""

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
    """A client whose uploads share one window. It allows no more parts than a small share of the free memory holds."""

    def __init__(self, root: Url) -> None:
        super().__init__(root)
        parts_in_budget = measure_headroom(0, _MEMORY_SHARE).limit // (_COPIES_PER_PART * part_bytes(0))
        self.window = PartWindow(max(MIN_IN_FLIGHT, min(MAX_IN_FLIGHT, parts_in_budget)))
        self._pending_aborts: deque[tuple[Url, str]] = deque(maxlen=1000)

    @abstractmethod
    def _create_upload(self, url: Url) -> str | None:
        """Begin an upload and return its id. Return None to have the parts sent one after another instead."""

    @abstractmethod
    def _upload_part(self, url: Url, upload_id: str, number: int, data: bytearray) -> str:
        """Send a part and return its tag."""

    @abstractmethod
    def _complete_upload(self, url: Url, upload_id: str, etags: Sequence[tuple[int, str]]) -> None:
        """Make the object from the parts with these numbers and tags."""

    @abstractmethod
    def _abort_upload(self, url: Url, upload_id: str) -> None:
        """Free the parts, with one short try."""

    def upload(self, url: Url, length: int, fill: FillCallback) -> None:
        super().upload(url, length, fill)
        with contextlib.suppress(IndexError):
            for _ in range(len(self._pending_aborts)):  # the store answers again
                self._abort_or_defer(*self._pending_aborts.popleft())

    def upload_parts(self, url: Url, length: int, part_size: int, fill: FillCallback) -> None:
        upload_id = self._create_upload(url)
        etags = dict[int, str]()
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
                etags[number] = self._upload_part(url, upload_id, number, data)
            finally:
                self.window.release(was_fast=number in etags and time.monotonic() - start_s < FAST_PART_S)

        try:
            run_in_parallel(send, read_parts(), self.window.max_size)
            self._complete_upload(url, upload_id, sorted(etags.items()))
        except BaseException:
            self._abort_or_defer(url, upload_id)
            raise

    def _abort_or_defer(self, url: Url, upload_id: str) -> None:
        """Free the parts of an upload, now or after the next upload that works. They are billed until then."""
        try:
            self._abort_upload(url, upload_id)
        except OSError as error:
            if "NoSuchUpload" not in str(error) and not isinstance(error, (FileNotFoundError, PermissionError)):
                self._pending_aborts.append((url, upload_id))
