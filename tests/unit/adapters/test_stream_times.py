"""How the times of events split a step of a GPU rank. Host and device have the same clock unless a test says so."""

from lmres.adapters.detectors.watch.stream_times import WAITING, PhaseTimes, StreamTimes

USER, FORWARD, LOADER = 0, 1, 4


def step(phase: int, first: tuple[int, int], second: tuple[int, int], *, waited_ns: int = 0) -> PhaseTimes:
    """Return the times between two events, each given as when the host queued it and when the device reached it."""
    times = StreamTimes()
    times.align_clocks(0, 0)
    times.record_event(first[0], *first)
    times.phase = phase
    times.next_step(0)
    times.record_event(second[0], *second, waited_ns=waited_ns)
    times.next_step(1)
    return times.total


def test_waiting_for_the_device_is_not_the_hosts_work() -> None:
    times = step(USER, (0, 90), (100, 100))
    assert (times.host[USER], times.blocked[USER], times.stream[USER], times.kernels) == (10, 90, 10, 0)


def test_a_host_that_runs_ahead_has_worked_and_the_device_runs_kernels() -> None:
    times = step(FORWARD, (0, 90), (20, 150))
    assert (times.host[FORWARD], times.blocked[FORWARD], times.stream[FORWARD], times.kernels) == (20, 0, 60, 60)


def test_all_waiting_for_input_counts() -> None:
    times = step(LOADER, (0, 90), (100, 100))
    assert (times.host[LOADER], times.stream[LOADER]) == (100, 10)


def test_waiting_of_the_host_for_other_ranks_or_files_is_not_work() -> None:
    times = step(USER, (0, 0), (100, 100), waited_ns=70)
    assert (times.host[USER], times.stream[USER], times.waiting) == (30, 30, 70)
    assert step(WAITING, (0, 0), (100, 100)) == PhaseTimes(steps=1, waiting=100)


def test_a_step_with_missing_events_is_dropped() -> None:
    times = StreamTimes()
    times.phase = USER
    for at, completed in [(0, 1), (500, 0), (510, 1)]:
        times.record_event(at, at, at)
        times.next_step(completed)
    assert (times.total.steps, times.total.stream[USER]) == (1, 10)


def test_the_clocks_stay_aligned_while_they_drift() -> None:
    for drift in (-50, 50):  # parts in a million
        times, period = StreamTimes(), 10**9
        times.phase = USER
        for at in range(0, 2_000 * period, period):
            times.record_event(at, at, at + at * drift // 10**6 - 7 * period)
            times.next_step(1)
        assert times.total.kernels < sum(times.total.stream) / 1_000
        assert sum(times.total.blocked) < sum(times.total.host) / 1_000
