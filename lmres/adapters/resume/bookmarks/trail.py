"""What is kept about one data loader: its last two bookmarks, and the lengths of its passes."""

from __future__ import annotations

from bisect import bisect_right

import msgspec

Key = tuple[int, int]
"""Names a pass: the number of its iterator, and how many passes that iterator has made before."""

UNKNOWN = -1
MAX_RUNS = 1024


class Bookmark(msgspec.Struct, array_like=True):
    """The loader after ``count`` batches of a pass. ``digests``: of the batches just before. ``draws``: the process's
    generators before each of those, if it drew from them. ``notes``: of the dataset, one for each worker. ``own``: the
    state of a loader that keeps one itself. ``start``: the process's generators when the pass began; they seed its
    workers."""

    key: Key
    count: int
    digests: list[int] = []
    draws: list[bytes] = []
    notes: list[bytes] = []
    own: bytes = b""
    start: bytes = b""

    @property
    def place(self) -> tuple[Key, int]:
        return self.key, self.count


class Trail(msgspec.Struct, array_like=True):
    """``lengths``: from which pass on the passes have which length. ``varies``: the log has forms of batches.
    ``problem``: why every batch must be fetched."""

    bookmarks: list[Bookmark] = []
    lengths: list[tuple[Key, int]] = []
    varies: bool = False
    problem: str = ""

    def add(self, bookmark: Bookmark) -> None:
        self.bookmarks = [*self.bookmarks[-1:], bookmark]

    def give_up(self, problem: str) -> None:
        self.bookmarks, self.lengths, self.problem = [], [], self.problem or problem

    def length(self, key: Key) -> int:
        """Return after how many batches this pass ends. For one that the program has left early, that is any number
        which it has not exceeded, or ``UNKNOWN``."""
        at = bisect_right(self.lengths, key, key=lambda run: run[0])
        return self.lengths[at - 1][1] if at else UNKNOWN

    def note_length(self, key: Key, length: int) -> None:
        if self.problem or length == self.length(key) or (self.lengths and key < self.lengths[-1][0]):
            return
        self.lengths = [*(run for run in self.lengths if run[0] != key), (key, length)]
        if len(self.lengths) > MAX_RUNS:
            self.give_up(f"its passes have changed their length more than {MAX_RUNS} times")
