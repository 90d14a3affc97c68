from __future__ import annotations

from lmres.gemini.protocol.limits import MemoryRoom

GIB = 1 << 30


def test_the_limit_does_not_shrink_when_the_vault_grows() -> None:
    before = MemoryRoom(available=100 * GIB, held=0, fraction=0.5)
    after = MemoryRoom(available=70 * GIB, held=30 * GIB, fraction=0.5)
    assert before.limit == after.limit == 50 * GIB


def test_what_fits() -> None:
    room = MemoryRoom(available=70 * GIB, held=30 * GIB, fraction=0.5)
    assert room.fits(20 * GIB)
    assert not room.fits(20 * GIB + 1)


def test_a_refusal_has_the_numbers() -> None:
    text = MemoryRoom(available=10 * GIB, held=2 * GIB, fraction=0.25).refusal(4 * GIB, "rank 0: two slots")
    for part in ("rank 0", "4.00 GiB", "2.00 GiB", "3.00 GiB", "memory_limit_fraction 0.25"):
        assert part in text


def test_memory_that_the_workers_need_at_their_peak_is_not_available() -> None:
    between_steps = MemoryRoom(available=10 * GIB, held=0, fraction=0.5)
    assert between_steps.at_peaks([4 * GIB, 4 * GIB]).limit == GIB
    assert between_steps.at_peaks([6 * GIB, 6 * GIB]).limit == 2 * GIB, "these peaks cannot have come together"
    assert between_steps.at_peaks([12 * GIB]).limit == 0
    assert "peak, which takes 8.00 GiB more" in between_steps.at_peaks([8 * GIB]).advice(2 * GIB, "use more hosts")


def test_memory_is_tight_only_when_the_workers_are_about_to_need_the_vaults() -> None:
    room = MemoryRoom(available=6 * GIB, held=4 * GIB, fraction=0.5)
    assert not room.is_tight and not room.at_peaks([3 * GIB]).is_tight
    assert room.at_peaks([7 * GIB]).is_tight
