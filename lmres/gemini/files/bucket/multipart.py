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

from lmres.gemini.files.bucket.client import Client, Fill, part_bytes
from lmres.gemini.files.bucket.parallel import in_parallel
from lmres.gemini.files.place import Url
from lmres.gemini.memory import host_room

LEAST_IN_FLIGHT = 8
MOST_IN_FLIGHT = 64
"""Parts, for all uploads of a client together."""
QUICK_S = 4.0
_MEMORY_SHARE = 1 / 16
_COPIES = 3  # of each part, in our memory and in that of the back end


class PartWindow:
    """Bounds the parts in flight. Each quick part allows one more, up to ``most``, and each slow one takes one away."""

    def __init__(self, most: int) -> None:
        self.size = LEAST_IN_FLIGHT
        self.most = most
        self._used = 0
        self._changed = threading.Condition()

    def enter(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._used < self.size)
            self._used += 1

    def leave(self, *, was_quick: bool) -> None:
        with self._changed:
            self._used -= 1
            change = 1 if was_quick else -1
            self.size = max(LEAST_IN_FLIGHT, min(self.most, self.size + change))
            self._changed.notify_all()


class MultipartClient(Client, ABC):
    """A client whose uploads share one window. It allows no more parts than a small share of the free memory holds."""

    def __init__(self, root: Url) -> None:
        super().__init__(root)
        parts_in_budget = host_room(0, _MEMORY_SHARE).limit // (_COPIES * part_bytes(0))
        self.window = PartWindow(max(LEAST_IN_FLIGHT, min(MOST_IN_FLIGHT, parts_in_budget)))
        self._unaborted: deque[tuple[Url, str]] = deque(maxlen=1000)

    @abstractmethod
    def _create(self, url: Url) -> str | None:
        """Begin an upload and return its id. Return None to have the parts sent one after another instead."""

    @abstractmethod
    def _send(self, url: Url, upload: str, number: int, data: bytearray) -> str:
        """Send a part and return its tag."""

    @abstractmethod
    def _complete(self, url: Url, upload: str, tags: Sequence[tuple[int, str]]) -> None:
        """Make the object from the parts with these numbers and tags."""

    @abstractmethod
    def _cancel(self, url: Url, upload: str) -> None:
        """Free the parts, with one short try."""

    def upload(self, url: Url, length: int, fill: Fill) -> None:
        super().upload(url, length, fill)
        with contextlib.suppress(IndexError):
            for _ in range(len(self._unaborted)):  # the store answers again
                self._abort(*self._unaborted.popleft())

    def upload_parts(self, url: Url, length: int, size: int, fill: Fill) -> None:
        upload_id = self._create(url)
        etags = dict[int, str]()
        if upload_id is None:
            super().upload_parts(url, length, size, fill)
            return

        def read_parts() -> Iterator[tuple[int, bytearray]]:
            for number, start in enumerate(range(0, length, size), 1):
                self.window.enter()
                try:
                    data = bytearray(min(size, length - start))
                    fill(memoryview(data))
                except BaseException:
                    self.window.leave(was_quick=False)
                    raise
                yield number, data

        def send(part: tuple[int, bytearray]) -> None:
            number, data = part
            start_s = time.monotonic()
            try:
                etags[number] = self._send(url, upload_id, number, data)
            finally:
                self.window.leave(was_quick=number in etags and time.monotonic() - start_s < QUICK_S)

        try:
            in_parallel(send, read_parts(), self.window.most)
            self._complete(url, upload_id, sorted(etags.items()))
        except BaseException:
            self._abort(url, upload_id)
            raise

    def _abort(self, url: Url, upload: str) -> None:
        """Free the parts of an upload, now or after the next upload that works. They are billed until then."""
        try:
            self._cancel(url, upload)
        except OSError as error:
            if "NoSuchUpload" not in str(error) and not isinstance(error, (FileNotFoundError, PermissionError)):
                self._unaborted.append((url, upload))
