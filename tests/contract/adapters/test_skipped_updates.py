"""An update that is left out gives the bits of a program that leaves it out itself, however it makes its steps."""

import pytest

from tests.contract.resume_kit import Start


@pytest.mark.parametrize(
    "kind", ["accumulated", "closure", "together", "in_turn", "in_backward", "compiled", "in_graph", "by_hand"]
)
def test_the_steps_are_left_out(program: Start, kind: str) -> None:
    trial = program("skipped.py", kind)
    expected = trial.live("clean", "clean", arguments=[kind, "1", "4", "5"])
    assert trial.recorded(settings={"skipped": [[1, 1], [4, 5]]}).last_words == expected.last_words, expected.err
