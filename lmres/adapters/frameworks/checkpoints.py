"""Functions that adapters of earlier releases call. A loop is sought, so it need not begin at a checkpoint."""


def saved(engine: object, path: object) -> None:
    """Do nothing."""


def to_begin_with(engine: object) -> None:
    """Return None: the framework begins as the program says."""
