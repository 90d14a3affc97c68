"""A program's timers go on, also on a host with another uptime."""

import contextlib
import time

from tests.contract.resume_kit import Nursery, Trial


def test_past_and_future_times_are_as_far_away_as_before(nursery, tmp_path):
    env = {"SCORE": str(round(time.monotonic()) + 100.0)}
    with contextlib.closing(Nursery(modules=["tests.contract.autoresume.other_uptime"])) as other:
        for name, hosts in {"up": (nursery, other), "down": (other, nursery)}.items():
            first, second = (Trial(each, tmp_path / name, "timers.py", env=env) for each in hosts)
            recorded, resumed = first.recorded(4), second.resumed(4)
            assert (resumed.level, resumed.last_words) == (("exact", ""), recorded.last_words)
