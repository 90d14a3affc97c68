"""The lag of the newest safe step, from the times of captures and verdicts."""

from lmres.gemini.protocol.lag import WINDOW_S, LagMeter, MeasuredLag
from lmres.gemini.protocol.limits import MAX_REPLICATION_TIMEOUT_S, replication_timeout_s


def played(*rounds: tuple[int, float, float]) -> LagMeter:
    """Return a meter after these snapshots: the step, when it was captured, and when it was safe."""
    meter = LagMeter()
    for step, captured_s, safe_s in rounds:
        meter.record_capture(step, captured_s)
        meter.record_safe(step, safe_s)
    return meter


def test_a_fault_costs_the_time_between_two_captures_and_that_of_the_copy() -> None:
    meter = played((4, 4.0, 21.0), (24, 24.0, 41.0))  # a step a second; 208 GB at 100 Gb/s
    assert meter.worst(41.0) == MeasuredLag(safe_after_s=17.0, lag_s=37.0, lag_steps=37)


def test_nothing_is_known_before_a_captured_step_is_safe() -> None:
    meter = LagMeter()
    meter.record_safe(7, 1.0)  # the restored step
    meter.record_capture(8, 2.0)
    assert meter.worst(3.0) is None and meter.safe_after_s is None


def test_the_first_rank_counts_and_a_repeated_verdict_does_not() -> None:
    meter = LagMeter()
    meter.record_capture(1, 1.5)
    meter.record_capture(1, 1.0)
    meter.record_safe(1, 2.0)
    meter.record_safe(1, 9.0)
    assert meter.safe_after_s == 1.0


def test_the_lag_grows_while_no_step_becomes_safe() -> None:
    assert played((1, 1.0, 1.1), (2, 2.0, 2.1)).worst(302.0) == MeasuredLag(safe_after_s=0.1, lag_s=300.0, lag_steps=1)


def test_slow_replication_is_shown_for_a_minute() -> None:
    rounds = [(0, 0.0, 9.0), *((step, float(step), step + 0.5) for step in range(10, 2 * int(WINDOW_S)))]
    assert played(*rounds[:30]).worst(39.0) == MeasuredLag(safe_after_s=9.0, lag_s=10.5, lag_steps=10)
    assert played(*rounds).worst(rounds[-1][2]) == MeasuredLag(safe_after_s=0.5, lag_s=1.5, lag_steps=1)


def test_replication_is_limited_by_its_measured_time_or_else_by_the_size() -> None:
    assert (replication_timeout_s(208 * 10**9), replication_timeout_s(208 * 10**9, 17.0)) == (208.0, 34.0)
    assert (
        replication_timeout_s(0) == 0
        and replication_timeout_s(0, 1e9) == replication_timeout_s(10**18) == MAX_REPLICATION_TIMEOUT_S
    )
