"""The history of code versions agrees with a list that names the version of every step."""

from hypothesis import given
from hypothesis import strategies as st

from lmres.link.version_history import MAX_SPANS, VersionSpan, extend_history

PROCESSES = st.tuples(st.integers(1, 2), st.sampled_from("ab"), st.integers(0, 12), st.integers(0, 6))


@given(st.lists(PROCESSES, max_size=12))
def test_each_step_has_the_version_that_made_it_last(processes: list[tuple[int, str, int, int]]) -> None:
    history: list[VersionSpan] = []
    expected: dict[int, tuple[int, str]] = {}
    for version, digest, start, steps in processes:
        newest = VersionSpan(version=version, digest=digest, first_step=start + 1, last_step=start + steps)
        history = extend_history(history, newest)
        expected = {step: code for step, code in expected.items() if step <= start}
        expected |= dict.fromkeys(range(start + 1, start + steps + 1), (version, digest))

    recorded = [
        (step, (span.version, span.digest)) for span in history for step in range(span.first_step, span.last_step + 1)
    ]
    assert recorded == sorted(expected.items())


def test_restarts_add_no_entry_and_only_the_newest_versions_are_kept() -> None:
    history: list[VersionSpan] = []
    for step in range(1, 1000):
        history = extend_history(history, VersionSpan(version=step // 10, first_step=step, last_step=step))
    assert [span.version for span in history] == list(range(100 - MAX_SPANS, 100))
