"""Find classes without running their code."""


def subclasses(base: type) -> list[type]:
    """Return each class below ``base`` once. No metaclass is asked to hash or compare."""
    found: dict[int, type] = {}
    waiting: list[type] = type.__subclasses__(base)
    for kind in waiting:  # the list grows
        if id(kind) not in found:
            found[id(kind)] = kind
            waiting += type.__subclasses__(kind)
    return list(found.values())
