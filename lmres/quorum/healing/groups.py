"""Give the process groups of a new replica the numbers that they have in the others.

Groups are numbered in the order in which the program creates them. A new replica leaves out the earlier rounds of its
loops, such as the folds of a cross-validation, and so the groups of those rounds. Its own groups then stand for the
newest ones that the others have created at the same places of the program.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch.distributed import distributed_c10d

from lmres.errors import ResumeError
from lmres.quorum.collectives.gradients import GradientGroup, ddp_modules
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.replicas import Replicas
from lmres.quorum.collectives.units import Units

CallSites = tuple[tuple[str, bool], ...]
"""For each group where it was created, and whether a new replica must have a group from there."""


def call_sites(replicas: Replicas) -> CallSites:
    """Return the call sites of this process's groups. A program destroys its own groups, but only drops an earlier DDP
    module."""
    living = (each for each in distributed_c10d._world.pg_map if isinstance(each, ProgramGroup))
    needed = {each.units.group for each in living if not isinstance(each, GradientGroup)}
    needed.update(sorted(ddp_modules())[-1:])
    return tuple((units.call_site, units.group in needed) for units in replicas.units)


def renumber(replicas: Replicas, theirs: CallSites) -> None:
    """Number the groups as the replica with these ``call_sites`` does. Raises ResumeError."""
    mine: Sequence[Units] = replicas.units
    if len(mine) >= len(theirs):  # no round was left out, and the script may have been edited
        return
    places = {units.call_site for units in mine}
    if lacking := [site for site, is_needed in theirs if is_needed and site not in places]:
        raise ResumeError(f"the others have a process group or DDP module that this one has not created: {lacking[0]}")
    left = {place: [units for units in mine if units.call_site == place] for place in places}
    found = [left[site].pop() if left.get(site) else Units(replicas, 0, site) for site, _ in reversed(theirs)]
    if any(left.values()):
        raise ResumeError("it has created a process group or DDP module that the others do not have")
    replicas.renumber(found[::-1])
