"""What one rank has observed about the program's variables: when they changed, and whether they differ between ranks.

Variables are identified by the ids of ``variables.locations``. The history is a part of each snapshot and of each donor
state in quorum mode.
"""

import msgspec


class Change(msgspec.Struct, array_like=True, frozen=True):
    """The digest of a variable, and the step of the first scan that saw it."""

    digest: int
    since: int


class OuterIteration(msgspec.Struct, frozen=True):
    """The current iteration of the outermost loop, if the steps run in an inner loop.

    The *prologue* is the code between the heads of the two loops, such as the shuffling for an epoch.

    Attributes:
        number: The number of earlier iterations.
        inputs: The serialized values with which the prologue began: numbers, random generators, and the samples that it
            has changed in place. None in the first iteration, and if no samples differ between ranks.
    """

    number: int = 0
    inputs: dict[int, bytes] | None = None


class VariableHistory(msgspec.Struct):
    """The results of a rank's scans. A healed replica continues its donor's history.

    Attributes:
        step: The step of the last scan.
        first_step: The step of this process's first scan, which dates the variables that are not in ``changes``.
        changes: The variables that have changed, and all ``samples``.
        volatile: The variables that change in every step.
        differing: The variables that have differed between two replicas at the same step.
        samples: The variables that may select the samples of many steps. They are not volatile.
        compared: The ``samples`` that have been compared with another replica's.
        uncompared: The integers that have appeared, and have neither changed nor been compared since.
        recomputable: The ``samples`` that the current prologue has computed.
        watched: Plain values that have never changed. Their first change is noticed in its step.
        first_changes: The first changes of the variables that were ``watched``.
        origins: The first observed value of each counter that has changed. See ``counters``.
        outer_s: How long an iteration of the outermost loop takes at least.
        unrestorable: What the rank's last snapshot could not capture, or an empty string.
        unrestorable_names: The variables that hold it, as ``recovery.ignore`` accepts them.
    """

    step: int = 0
    first_step: int = 0
    changes: dict[int, Change] = {}
    volatile: set[int] = set()
    differing: set[int] = set()
    samples: set[int] = set()
    compared: set[int] = set()
    uncompared: set[int] = set()
    recomputable: set[int] = set()
    watched: set[int] = set()
    first_changes: dict[int, Change] = {}
    origins: dict[int, int] = {}
    outer: OuterIteration = OuterIteration()
    outer_s: float = 0.0
    unrestorable: str = ""
    unrestorable_names: tuple[str, ...] = ()

    def is_rank_local(self, variable: int) -> bool:
        """Return whether a variable differs between ranks. Samples are assumed to, until they have been compared."""
        return variable in self.differing or (variable in self.samples and variable not in self.compared)

    @property
    def rank_local_samples(self) -> set[int]:
        return set(filter(self.is_rank_local, self.samples))

    def unchanged_since(self, variable: int) -> int:
        """Return the step from which on all scans have seen the variable's current value."""
        if variable in self.volatile:
            return self.step
        return self.changes[variable].since if variable in self.changes else self.first_step

    def differing_from(self, earlier: "VariableHistory", step: int) -> set[int]:
        """Return the variables whose first changes differ from those of another rank, which trained up to ``step``."""
        differing = set()
        for variable in self.first_changes.keys() | earlier.first_changes.keys():
            if all(variable in each.watched or variable in each.first_changes for each in (self, earlier)):
                changes = (each.first_changes.get(variable) for each in (self, earlier))
                own, other = (change if change is not None and change.since <= step else None for change in changes)
                if own != other:
                    differing.add(variable)
        return differing
