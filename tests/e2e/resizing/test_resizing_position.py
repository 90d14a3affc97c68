"""More loops and schedules than ``tests/contract/autoresume/test_resizing_position.py`` has."""

from collections import Counter
from pathlib import Path

import pytest

from tests.contract.autoresume.resize_kit import IN_SECOND_EPOCH, Job, check_place, steps_with_rows
from tests.contract.resume_kit import COMMON, Nursery
from tests.e2e.kit.frameworks import IMPORTED, TORCHRUN, nursery_with


@pytest.mark.parametrize(
    ("arguments", "old", "new"),
    [
        ("epochs cosine", 2, 3),
        ("epochs lambda", 3, 2),
        ("epochs fraction", 2, 3),
        ("steps formula", 3, 2),
        ("counted formula", 2, 3),
        ("slices formula", 2, 3),
    ],
)
def test_a_schedule_over_all_epochs_ends_with_them(
    nursery: Nursery, tmp_path: Path, arguments: str, old: int, new: int
) -> None:
    after, _ = check_place(nursery, tmp_path, arguments, old, new)
    assert 0 < after[-1].rate < 1e-4


@pytest.mark.parametrize(("schedule", "old", "new"), [("cosine", 2, 3), ("formula", 3, 2)])
def test_with_a_fixed_total_the_count_goes_on(
    nursery: Nursery, tmp_path: Path, schedule: str, old: int, new: int
) -> None:
    after, _ = check_place(nursery, tmp_path, f"epochs {schedule} --total 90", old, new)
    assert after[0].number == IN_SECOND_EPOCH[old]


@pytest.mark.parametrize("trainer", ["transformers", "lightning"])
def test_a_trainer_completes_its_epochs_on_more_ranks(tmp_path: Path, trainer: str) -> None:
    with nursery_with(IMPORTED[f"with_{trainer}.py"]) as nursery:
        job = Job(nursery, tmp_path, COMMON / "scheduled_trainers.py", **TORCHRUN)
        planned = steps_with_rows(job.trained(2, trainer, str(tmp_path), keep=45))
        after = steps_with_rows(job.trained(3, trainer, str(tmp_path), step=45))
    assert after[0].rate == pytest.approx(planned[45].rate) and len(after) == 30
    assert after[1].rate == pytest.approx(after[0].rate, rel=0.1) and after[-1].rate > 0
    used = Counter(row for each in (*planned[:45], *after) for row in each.rows)
    assert len(used) == 240 and sum(max(0, 3 - count) for count in used.values()) <= 12
