"""Find classes without running their code."""


def subclasses(base: type) -> list[type]:
    """Return each class below ``base`` once. No metaclass is asked to hash or compare."""
    classes_by_id: dict[int, type] = {}
    pending: list[type] = type.__subclasses__(base)
    for cls in pending:  # the list grows
        if id(cls) not in classes_by_id:
            classes_by_id[id(cls)] = cls
            pending += type.__subclasses__(cls)
    return list(classes_by_id.values())
