"""A resume that repeats no step still notices a dataset whose state omits pending data, and skips no document."""

import pytest

from tests.contract.resume_kit import Life, Start

LOADERS = pytest.mark.parametrize("loader", ["local", "workers"])


def rereads(life: Life, loader: str) -> int:
    """Count the reads from the start, apart from the warm-up iteration's, whose output only a worker shows."""
    return life.err[0].count("reads from the start") - {"local": 0, "workers": 1}[loader]


@LOADERS
@pytest.mark.parametrize(("held", "steps"), [("next", (5, 60)), ("late", (46, 52, 57))])
def test_no_document_is_skipped(program: Start, loader: str, held: str, steps: tuple[int, ...]) -> None:
    _, _, *resumed = program("packed_documents.py", loader, held).is_exact(*steps)
    assert {life.verified for life in resumed} == {"batches"}
    if held == "next":  # where loader workers take their states depends on their timing
        assert any(rereads(life, loader) for life in resumed)


@LOADERS
def test_a_complete_state_spares_the_reread(program: Start, loader: str) -> None:
    *_, resumed = program("packed_documents.py", loader, "nothing").is_exact(60)
    assert rereads(resumed, loader) == 0


@LOADERS
def test_random_augmentation_is_not_taken_for_lost_data(program: Start, loader: str) -> None:
    trial = program("packed_documents.py", loader, "noisy")
    recorded = trial.recorded(60)
    resumed = trial.resumed(60)
    assert resumed.last_words == recorded.last_words and rereads(resumed, loader) == 0


@LOADERS
@pytest.mark.parametrize("held", ["next", "nothing"])
def test_without_the_old_documents_only_a_flawed_state_ends_the_run(program: Start, loader: str, held: str) -> None:
    trial = program("packed_documents.py", loader, held)
    recorded = trial.recorded(60)
    (trial.images / "60-r0" / "first").write_text("7")
    resumed = trial.resumed(60)
    if held == "nothing":
        assert resumed.last_words == recorded.last_words
    else:
        assert "add the pending data to its state_dict" in resumed.noted("failure")[0][1]
