"""Find the names of a program that may come from a clock."""

from __future__ import annotations

import pytest

from lmres.adapters.resume.variables.clocks import LISTING_CALLS, VOLATILE_CALLS, names_from, names_from_calls


def volatile_names(source: str) -> frozenset[str]:
    return names_from_calls(source, VOLATILE_CALLS)


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("t0 = time.time()", {"t0"}),
        ("from time import perf_counter\nbegin = perf_counter()", {"begin"}),
        ("t0 = time.time()\ndt = other() - t0\nspeed = n / dt", {"t0", "dt", "speed"}),
        ("now: float = time.monotonic()", {"now"}),
        ("total += time.time() - last", {"total"}),
        ("a, b = step, time.time()", {"b"}),
        ("a, b = both(time.time())", {"a", "b"}),
        ("self.started = time.time()", {"started"}),
        ("times['x'] = time.time()", {"times"}),
        ("if (t := time.time()) > 3: pass", {"t"}),
        ("name = f'run-{os.getpid()}'", {"name"}),
        ("run = uuid.uuid4().hex", {"run"}),
        ("with tempfile.TemporaryDirectory() as folder: pass", {"folder"}),
        ("times = [time.time()]\nfor at in times: print(at)", {"times", "at"}),
        ("step = step + 1\nloss = model(x)", set()),
        ("def broken(:", set()),
        ("def clock(gpu):\n  if gpu: wait()\n  return time.time()\nbegan = clock(0)", {"began"}),
        ("def step():\n  return loss, time.time()\nloss = step()", set()),
    ],
)
def test_assignments(source: str, names: set[str]) -> None:
    assert volatile_names(source) == names


def test_meters_are_followed_through_their_parameters() -> None:
    source = """
class Meter:
    def update(self, val, n=1):
        self.val = val
        self.sum += val * n
        self.count += n

end = time.time()
batch = Meter()
batch.update(time.time() - end)
losses.update(loss.item(), 8)
"""
    assert volatile_names(source) == {"end", "val", "sum", "batch"}


def test_keywords_are_followed_too() -> None:
    assert "seconds" in volatile_names("def log(step, seconds): pass\nlog(1, seconds=time.time())")


def test_listings_are_followed_like_clocks() -> None:
    source = "kept = sorted(os.listdir(out))\ntoo_many = len(kept) - 3\nstep += 1"
    assert names_from_calls(source, LISTING_CALLS) == {"kept", "too_many"}


def test_values_that_grow_depending_on_the_time_are_volatile() -> None:
    assert "times" in volatile_names("times.append(time.time() - end)")
    assert "times" in volatile_names("self.times.extend([time.time()])")
    assert "self" not in volatile_names("self.update(time.time())")
    assert "losses" not in volatile_names("losses.append(loss.item())")


def test_names_assigned_from_a_text() -> None:
    source = """lives = int(os.environ["LIVES"])\nself.n: int = os.getenv("LIVES")\nweight = lives * 2\nother = 3"""
    assert names_from(source, ["LIVES"]) == {"lives", "n"}
    assert names_from("def", ["LIVES"]) == frozenset()
