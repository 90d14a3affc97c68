"""Log what several ranks say alike for the first of them only, unless the level is ``debug``."""

from __future__ import annotations

import logging
import re
import threading
import time

ALIKE_S = 30.0
"""For so long, a line about one rank stands for the other ranks too."""

log = logging.getLogger("lmres")


def of_rank(generation: int, rank: int) -> dict[str, tuple[int, int]]:
    """Return the ``extra`` of a log line that each rank may cause."""
    return {"worker": (generation, rank)}


class OneRankForAll(logging.Filter):
    """Drops a line that differs only in numbers from a recent one about another rank of the same generation."""

    def __init__(self) -> None:
        super().__init__()
        self._lock = threading.RLock()
        self._first: dict[tuple[int, str], tuple[int, float]] = {}  # the rank, and when it last said so

    def filter(self, record: logging.LogRecord) -> bool:
        worker = getattr(record, "worker", None)
        if worker is None or log.isEnabledFor(logging.DEBUG):
            return True
        (generation, rank), now_s = worker, time.monotonic()
        key = generation, re.sub(r"\b[a-f]*\d[\da-f]*", "", record.getMessage())
        with self._lock:
            self._first = {each: first for each, first in self._first.items() if now_s - first[1] < ALIKE_S}
            if key in self._first and self._first[key][0] != rank:
                return False
            self._first[key] = rank, now_s
        return True
