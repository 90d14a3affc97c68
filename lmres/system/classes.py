"""Enumerate subclasses without running any of their code."""


def subclasses(base: type) -> list[type]:
    """Return all direct and indirect subclasses of ``base``, without duplicates.

    Classes are compared by identity, so a metaclass's ``__hash__`` and ``__eq__`` are never called.
    """
    classes_by_id: dict[int, type] = {}
    pending: list[type] = type.__subclasses__(base)
    for cls in pending:  # the list grows during the iteration
        if id(cls) not in classes_by_id:
            classes_by_id[id(cls)] = cls
            pending += type.__subclasses__(cls)
    return list(classes_by_id.values())
