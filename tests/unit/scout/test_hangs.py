"""How long a worker may be quiet, and how its quiet time is measured."""

import pytest

from lmres.scout.hangs.report import PHASES, Phase
from lmres.scout.hangs.timeout import InactivityTimer, StallHistory, counts_toward_history, short_timeout_ms, timeout_ms


def after(pause_ms: int) -> StallHistory:
    history = StallHistory()
    history.record(pause_ms, pause_ms)
    return history


@pytest.mark.parametrize(
    ("pause_ms", "expected_ms"),
    [(0, 60_000), (5_999, 60_000), (6_000, 60_000), (20_000, 200_000), (180_000, 1_800_000), (10**7, 1_800_000)],
)
def test_the_short_timeout_follows_the_longest_stall_within_limits(pause_ms: int, expected_ms: int) -> None:
    assert short_timeout_ms(after(pause_ms)) == expected_ms


def test_a_shorter_pause_does_not_replace_the_longest() -> None:
    history = after(30_000)
    history.record(10, 10)
    assert short_timeout_ms(history) == 300_000


@pytest.mark.parametrize("phase", PHASES)
def test_silence_alone_gets_ten_minutes_in_every_phase(phase: Phase) -> None:
    assert timeout_ms("auto", after(10), phase=phase) == 600_000
    assert timeout_ms("auto", after(100_000), phase=phase) == 1_000_000


def test_before_the_first_step_every_phase_counts_as_the_start() -> None:
    assert timeout_ms("auto", after(10), phase="forward", steps=0) == 600_000
    assert timeout_ms(3.0, after(10), phase="collective", steps=0) == 600_000
    assert timeout_ms(3.0, after(10), phase="collective", steps=1) == 3_000
    assert timeout_ms(300.0, after(10), phase="start", steps=0) == 900_000


def test_a_program_may_prepare_its_data_for_two_hours() -> None:
    assert timeout_ms("auto", StallHistory(), phase="start", steps=0) == 7_200_000


def test_a_fixed_timeout_applies_unchanged() -> None:
    phases: tuple[Phase, ...] = ("user", "forward", "backward", "optimizer", "collective", "loader", "checkpoint_io")
    for phase in phases:
        assert timeout_ms(3.0, after(50_000), phase=phase) == 3_000


def test_a_stopped_process_compiles_nothing() -> None:
    assert timeout_ms(3.0, StallHistory(), phase="start", steps=0, stopped=True) == 3_000
    assert timeout_ms("auto", StallHistory(), phase="start", steps=0, stopped=True) == 600_000


@pytest.mark.parametrize("phase", PHASES)
def test_only_pauses_of_own_work_count(phase: Phase) -> None:
    assert counts_toward_history(phase, stopped=False) == (phase not in ("collective", "checkpoint_io"))
    assert not counts_toward_history(phase, stopped=True)


def test_quiet_grows_while_nothing_moves_and_ends_with_an_event() -> None:
    quiet = InactivityTimer()
    assert quiet.update(7, 900, 1_000) == 0
    for now_ms in range(1_250, 3_001, 250):
        assert quiet.update(7, 900, now_ms) == 0
    assert quiet.quiet_ms == 2_000
    assert quiet.update(8, 3_050, 3_250) == 2_000
    assert quiet.quiet_ms == 200


def test_time_without_observation_does_not_count() -> None:
    """The host and its worker slept for an hour."""
    quiet = InactivityTimer()
    quiet.update(7, 1_000, 1_000)
    quiet.update(7, 1_000, 3_601_000)
    assert quiet.quiet_ms == InactivityTimer.MAX_TICK_MS


def test_an_old_event_does_not_prove_a_long_pause() -> None:
    quiet = InactivityTimer()
    quiet.update(7, 1_000, 3_601_000)
    assert quiet.quiet_ms == 0
    quiet.update(9, 1_500, 3_601_250)
    assert quiet.quiet_ms == 250
