"""An adapter that only measures: it writes the mean processor time of a skipped step (ms) to a file."""

import itertools
import os
from pathlib import Path
from time import thread_time
from typing import Any

from lmres.adapters.frameworks.interface import Framework


class SkipTimer(Framework):
    def install(self, engine: Any, forwards: Any) -> None:
        counts, began_s = itertools.count(), 0.0

        def skipped(step: int) -> None:
            nonlocal began_s
            count = next(counts)
            if not count:
                began_s = thread_time()
            elif step == engine.resume_step:
                mean_ms = 1000 * (thread_time() - began_s) / count
                file = Path(os.environ["TIMES_DIR"], f"skipped-{os.environ['RANK']}")
                engine.hooks.ended.append(lambda: file.write_text(str(mean_ms)))

        engine.hooks.skipped.append(skipped)
