"""Number the program's objects without keeping them alive."""

from lmres.adapters.steps.registry import WeakRegistry


class Thing:
    """A model or an optimizer."""


def test_objects_are_freed_with_the_programs_last_reference() -> None:
    living, first, second = WeakRegistry(), Thing(), Thing()
    assert [living.record_use(first, 0), living.record_use(second, 0), living.record_use(first, 7)] == [1, 2, 1]
    assert living.entries() == [(1, 7, first), (2, 0, second)]
    del first
    assert list(living) == [second]
    assert len(living) == 1


def test_a_number_is_never_used_twice() -> None:
    living = WeakRegistry()
    numbers = [living.record_use(Thing(), step) for step in range(50)]  # mostly at the same address
    assert numbers == list(range(1, 51))
