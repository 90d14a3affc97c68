"""Number the program's objects without keeping them alive."""

from lmres.adapters.steps import registry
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


def test_garbage_is_collected_once_for_each_object_that_becomes_idle(monkeypatch) -> None:
    collections = []
    monkeypatch.setattr(registry.gc, "collect", lambda: collections.append(step))
    objects, trained, kept = registry.ProgramObjects(), Thing(), Thing()
    objects.roots.record_use(kept, 2)
    for step in range(1, 10):
        objects.roots.record_use(trained, step - 1)
        objects.drop_garbage(step)
    assert collections == [4]
