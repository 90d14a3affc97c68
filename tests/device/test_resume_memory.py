"""The resume needs no more device memory than the program itself, and ends bit for bit as the clean run."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.contract.resume_kit import Life, Nursery, Trial
from tests.corpus.row import PROGRAMS
from tests.device import kit

MOST = 1.02
STEP = 7


@pytest.fixture(scope="module")
def nursery() -> Iterator[Nursery]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", kit.ON_DEVICE["PYTHONPATH"])
        made = Nursery(modules=["torch.distributed.fsdp", "fakecuda"])
    yield made
    made.close()


def peak(life: Life) -> int:
    return max(int(text.rpartition("PEAK")[2].split()[0]) for text in life.err)


@pytest.mark.parametrize(
    ("words", "ranks"),
    [
        ("ddp inside keeps varying", 1),
        ("ddp accumulates", 1),
        ("ddp wide reads", 1),
        ("ddp wide views reads", 1),
        ("ddp wide views late", 1),
        ("ddp permuted shuffles", 1),
        ("ddp loader", 1),
        ("fsdp wide varying reads", 2),
        ("hsdp inside varying", 4),
    ],
)
def test_the_resume_fits_where_the_program_fits(nursery: Nursery, tmp_path: Path, words: str, ranks: int) -> None:
    trial = Trial(nursery, tmp_path, str(kit.PROGRAMS / "hungry.py"), *words.split(), ranks=ranks)
    clean, recorded = trial.clean(), trial.recorded(STEP)
    resumed = trial.resumed(STEP, env={"LIMIT": str(int(MOST * peak(clean)))})
    assert resumed.codes == [0] * ranks, (resumed.noted("failure"), resumed.err)
    assert resumed.level == ("exact", "")
    assert resumed.last_words == recorded.last_words == clean.last_words
    assert max(peak(recorded), peak(resumed)) <= MOST * peak(clean)


@pytest.mark.parametrize(("shift", "level", "verified"), [("0", "exact", "weights"), ("1", "state", "none")])
def test_the_first_step_is_compared(nursery: Nursery, tmp_path: Path, shift: str, level: str, verified: str) -> None:
    """Other weights alone prove nothing on a device, so a batch must show the difference."""
    trial = Trial(nursery, tmp_path, str(kit.PROGRAMS / "hungry.py"), "ddp")
    trial.recorded(STEP - 2, STEP + 1)
    resumed = trial.resumed(STEP - 2, later=STEP + 1, env={"SHIFT": shift})
    assert (resumed.level[0], resumed.verified) == (level, verified)
    assert ("a different batch" in resumed.level[1]) == (level == "state")


def resumed_with_noise(nursery: Nursery, folder: Path, words: str, **env: str) -> Life:
    name, *arguments = words.split()
    program = str(kit.PROGRAMS / "noisy.py"), str(PROGRAMS / name), *arguments
    trial = Trial(nursery, folder, *program, ranks=1 + ("wraps" in words), env={"DEVICE": "cuda"})
    notes = trial.recorded(*range(24, 36)).notes
    steps = set.intersection(*({note[1] for note in rank if note[0] == "captured"} for rank in notes))
    step = min(steps.intersection(range(24, 32)))  # a capture from a device may last for several steps
    return trial.resumed(step, later=min(steps.intersection(range(step + 3, 36))), env=env)


BUILT = [f"once.py {kind}" for kind in ("hooks", "registers", "wraps", "prunes", "casts")]
BUILT += [f"sources.py {kind}" for kind in ("reader", "queue", "epochs")]


@pytest.mark.parametrize("words", [*BUILT, "once.py plain epochs", "sources.py future"])
def test_noise_in_the_last_bits_raises_no_alarm(nursery: Nursery, tmp_path: Path, words: str) -> None:
    resumed = resumed_with_noise(nursery, tmp_path, words)
    assert (
        resumed.level == ("exact", "") and all(note[1] for note in resumed.noted("proved")) and not any(resumed.codes)
    )


@pytest.mark.parametrize("words", BUILT)
def test_a_damaged_training_does_not_go_on(nursery: Nursery, tmp_path: Path, words: str) -> None:
    resumed = resumed_with_noise(nursery, tmp_path, words, WITHOUT_MEANS="1")
    assert {note[2] for note in resumed.noted("failure")} == {"Unproved"} and not any(resumed.last_words)


def test_a_long_list_of_tensors_on_the_device_is_restored(nursery: Nursery, tmp_path: Path) -> None:
    trial = Trial(nursery, tmp_path, str(kit.PROGRAMS / "hungry.py"), "ddp", "hoards")
    clean, _, resumed = trial.is_exact(STEP)
    hoards = [re.findall(r"hoard of .*", "".join(life.out)) for life in (clean, resumed)]
    assert hoards[0] and hoards[1] == hoards[0]
