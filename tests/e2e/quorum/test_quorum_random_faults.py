"""A lighthouse and three replicas under random kills and freezes, a third of them during a heal.

The seed chooses the faults, but not the moments at which they hit. ``-s`` shows the figures.
"""

from __future__ import annotations

import itertools
import math
import random
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.lighthouse import TIMEOUT_S, Replica, Training, training
from tests.support import drawn

SECONDS = 15 if drawn.SEED is None else 120
SEED = drawn.SEED or 1


class Faults:
    """``killed``: when. ``frozen``: from when to when. ``present``: the newest process of each slot."""

    def __init__(self, run: Training, chance: random.Random) -> None:
        self.run, self.chance = run, chance
        self.present = [run.start(slot) for slot in range(3)]
        self.killed: dict[Replica, float] = {}
        self.frozen: dict[Replica, list[list[float]]] = defaultdict(list)
        self.counts = Counter[str]()

    def is_frozen(self, replica: Replica) -> bool:
        return any(end == math.inf for _, end in self.frozen[replica])

    def running(self) -> list[Replica]:
        return [each for each in self.present if each.process.poll() is None and not self.is_frozen(each)]

    def hit(self, replica: Replica, fault: str, when: str = "") -> None:
        self.counts[fault + when] += 1
        if fault == "kills":
            self.killed[replica] = time.monotonic()
            replica.kill()
        else:
            self.frozen[replica].append([time.monotonic(), math.inf])
            replica.freeze()

    def restart(self) -> None:
        """Do what the loop around torchrun does. Only a replica without a state may end by itself."""
        for slot, replica in enumerate(self.present):
            if (code := replica.process.poll()) is not None:
                assert replica in self.killed or (code == 75 and not replica.notes), f"slot {slot} ends with {code}"
                self.present[slot] = self.run.start(slot)

    def wait_steps(self, replicas: int = 0) -> None:
        """Wait for steps of all replicas that run. ``replicas``: with so many together."""
        before = {each: len(each.notes) for each in self.present}

        def have_stepped() -> bool:
            self.restart()
            news = (each.notes[before.get(each, 0) :] for each in self.present if not self.is_frozen(each))
            return all(sum(note["replicas"] >= replicas for note in new) >= 3 for new in news)

        wait_until(f"steps after {dict(self.counts)}", have_stepped, 60)

    def wake(self) -> None:
        for replica in filter(self.is_frozen, self.present):
            replica.wake()
            self.frozen[replica][-1][1] = time.monotonic()

    def round(self) -> None:
        """Inject a fault, a kill that causes a heal, and a fault during the heal. The first may still be active."""
        run, chance = self.run, self.chance
        first, lasts, place = chance.choice(self.present), chance.random() < 0.4, chance.choice(("gives", "loads"))
        self.hit(first, chance.choice(("kills", "freezes", "freezes")))
        if not lasts:
            self.wait_steps() if chance.random() < 0.5 else time.sleep(chance.uniform(0, 1.5 * TIMEOUT_S))
            self.wake()
            self.wait_steps(3)
        run.hold(place)
        self.hit(chance.choice(self.running()), "kills")
        wait_until("a hand-over", lambda: self.restart() or run.held(place), 60)
        if chance.random() < 0.5:  # while the state is on its way
            run.release(place)
            time.sleep(chance.uniform(0, 0.03))
        self.hit(chance.choice(self.running()), chance.choice(("kills", "freezes")), " during a hand-over")
        run.release(place)
        self.restart()
        time.sleep(chance.uniform(0, 2.5 * TIMEOUT_S))
        if any(each.notes for each in self.running()):  # else the others must wait for a frozen one
            self.wait_steps()
        self.wake()
        self.wait_steps(3)

    def fallen_steps(self) -> list[str]:
        """Return the steps that a living replica had made already when another one began them."""
        found = []
        for holder, replica in itertools.product(self.run.started, repeat=2):
            made, at, end = holder.notes, 0, self.killed.get(holder, math.inf)
            for note in replica.notes if made and replica.notes and made[0]["time"] < replica.notes[-1]["time"] else ():
                if note["time"] > end:
                    break
                while at < len(made) and made[at]["time"] < note["began"]:
                    at += 1
                if at and note["step"] <= made[at - 1]["step"]:
                    found.append(f"{note} after {made[at - 1]}")
        return found

    def waits_s(self) -> list[float]:
        """Return the times between two steps of a process that was not frozen meanwhile."""
        pairs = ((each, *pair) for each in self.run.started for pair in itertools.pairwise(each.notes))
        return sorted(
            after["time"] - before["time"]
            for each, before, after in pairs
            if not any(began < after["time"] + 1 and end > before["time"] - 1 for began, end in self.frozen[each])
        )


@pytest.mark.drawn
@pytest.mark.timeout(SECONDS + 600)
def test_the_newest_state_wins_and_each_replica_comes_back(tmp_path: Path) -> None:
    with training(tmp_path, WEIGHTS=str(1 << 22)) as run:
        faults, end_s = Faults(run, random.Random(SEED)), time.monotonic() + SECONDS
        faults.wait_steps(3)
        while time.monotonic() < end_s:
            faults.round()
        run.end(*faults.present)
        waits_s, steps = faults.waits_s(), {each: each.notes[0]["step"] for each in run.started[3:] if each.notes}
        print(f"{dict(faults.counts)}; {len(run.started)} processes; {list(steps.values()).count(1)} began at step 0")
        print(f"last step {faults.present[0].step}; longest waits {[round(each, 1) for each in waits_s[-8:]]} s")
        assert faults.fallen_steps()[:3] == []
