from __future__ import annotations

from lmres.gemini.protocol.limits import VaultHeadroom

GIB = 1 << 30


def test_the_limit_does_not_shrink_when_the_vault_grows() -> None:
    before = VaultHeadroom(available=100 * GIB, held=0, fraction=0.5)
    after = VaultHeadroom(available=70 * GIB, held=30 * GIB, fraction=0.5)
    assert before.limit == after.limit == 50 * GIB


def test_what_fits() -> None:
    room = VaultHeadroom(available=70 * GIB, held=30 * GIB, fraction=0.5)
    assert room.fits(20 * GIB)
    assert not room.fits(20 * GIB + 1)


def test_a_refusal_has_the_numbers() -> None:
    text = VaultHeadroom(available=10 * GIB, held=2 * GIB, fraction=0.25).describe_refusal(4 * GIB, "rank 0: two slots")
    for part in ("rank 0", "4.0 GiB", "2.0 GiB", "3.0 GiB", "memory_limit_fraction 0.25"):
        assert part in text


def test_memory_that_the_workers_need_at_their_peak_is_not_available() -> None:
    between_steps = VaultHeadroom(available=10 * GIB, held=0, fraction=0.5)
    assert between_steps.with_peak_reserve([4 * GIB, 4 * GIB]).limit == GIB
    assert between_steps.with_peak_reserve([6 * GIB, 6 * GIB]).limit == 2 * GIB, "these peaks cannot have come together"
    assert between_steps.with_peak_reserve([12 * GIB]).limit == 0
    assert "reserving 8.0 GiB for the workers' peak" in between_steps.with_peak_reserve([8 * GIB]).describe_limit(
        2 * GIB, "use more hosts"
    )


def test_memory_is_tight_only_when_the_workers_are_about_to_need_the_vaults() -> None:
    room = VaultHeadroom(available=6 * GIB, held=4 * GIB, fraction=0.5)
    assert not room.is_tight and not room.with_peak_reserve([3 * GIB]).is_tight
    assert room.with_peak_reserve([7 * GIB]).is_tight
