"""How the check of an assumption states its result."""


class AssumptionBroken(Exception):
    """This host does not behave as lmres assumes."""


class CannotCheck(Exception):
    """A check could not prepare its experiment, for a reason that does not concern lmres."""


def require(condition: object, problem: object) -> None:
    """Raise AssumptionBroken with ``problem`` unless the condition holds."""
    if not condition:
        raise AssumptionBroken(problem)
