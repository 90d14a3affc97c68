"""An adapter that only measures: it writes the mean processor time of a skipped step (ms) to a file."""

import os
from pathlib import Path
from time import thread_time
from typing import Any

from lmres.adapters.spi.framework import Framework


class SkipTimer(Framework):
    def install(self, engine: Any, forwards: Any) -> None:
        changes: list[tuple[int, float]] = []

        def write() -> None:
            (first, began_s), (last, ended_s) = changes[-2:]
            file = Path(os.environ["TIMES_DIR"], f"skipped-{os.environ['RANK']}")
            file.write_text(str(1000 * (ended_s - began_s) / (last - first)))

        engine.on_skipping.append(lambda _: changes.append((engine.steps, thread_time())))
        engine.on_arrival.append(write)
