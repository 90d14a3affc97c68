"""An untested version of a framework is tried."""

from tests.contract.resume_kit import Start

PROGRAM = ("unknown_version.py", "--steps=8")


def test_the_version_number_alone_costs_no_level(program: Start) -> None:
    trial = program(*PROGRAM)
    trial.recorded(5)
    assert trial.resumed(5).level == ("exact", "")


def test_a_repeated_step_shows_that_it_is_exact(program: Start) -> None:
    trial = program(*PROGRAM)
    trial.recorded(5, 6)
    assert trial.resumed(5, later=6).level == ("exact", "")


def test_the_version_number_does_not_end_a_run_that_must_be_exact(program: Start) -> None:
    trial = program(*PROGRAM)
    recorded = trial.recorded(5)
    assert trial.resumed(5, settings={"accept": "exact"}).last_words == recorded.last_words


def test_an_adapter_that_does_not_fit_costs_only_exactness(program: Start) -> None:
    resumed = program("zero_grad.py", "before").is_state(
        5, "is incompatible", "save", adapter="own_adapters:DoesNotFit"
    )
    assert not resumed.noted("off")
