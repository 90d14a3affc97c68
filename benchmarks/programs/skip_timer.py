"""An adapter that only measures: it writes the mean processor time of a skipped step (ms) to a file."""

import os
from pathlib import Path
from time import thread_time
from typing import Any

from lmres.adapters.frameworks.interface import Framework


class SkipTimer(Framework):
    def install(self, engine: Any, forwards: Any) -> None:
        changes: list[tuple[int, float]] = []

        def write() -> None:
            (first, began_s), (last, ended_s) = changes[-2:]
            file = Path(os.environ["TIMES_DIR"], f"skipped-{os.environ['RANK']}")
            file.write_text(str(1000 * (ended_s - began_s) / (last - first)))

        hooks = getattr(engine, "hooks", None)  # an older version, to compare with, has none
        skipping, ended = (hooks.skipping, hooks.ended) if hooks else (engine.on_skipping, engine.on_arrival)
        skipping.append(lambda _: changes.append((engine.steps, thread_time())))
        ended.append(write)
