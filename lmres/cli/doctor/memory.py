"""Check this host's free memory, and work out how much of it a vault takes."""

from itertools import pairwise

import psutil

from lmres.cli.doctor.finding import CheckResult
from lmres.cli.doctor.host import gib
from lmres.gemini.protocol.budget import WITHOUT_ANCHORS, memory_factor
from lmres.gemini.protocol.limits import MemoryRoom
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.system import cgroups

MIN_FREE_BYTES = 2 << 30
_USES = (
    ("the newest snapshot and the next one; without them nothing is protected", "shard over more hosts"),
    ("copies for other hosts, so that a state survives the loss of its host", "lower checkpoint.replicas"),
    ("two older snapshots, to undo a GPU that computes wrongly", WITHOUT_ANCHORS),
    ("a checkpoint whose write lasts beyond the next capture", "accept that captures wait for the files"),
)
"""What the memory buys, in the order in which a vault gives it out, and how to do without it."""


def check_memory(policy: Policy | None = None, state_gib: float | None = None, shards: int = 1) -> CheckResult:
    """Check the memory of the host or of its control group. ``state_gib``: the state of the whole model, which is
    sharded over ``shards`` hosts. Without it, say how large a state fits."""
    policy = policy or Policy()
    memory = psutil.virtual_memory()
    group = min(cgroups.memory_groups(), key=lambda g: g.free, default=None)
    free = max(0, memory.available if group is None else min(memory.available, group.free))
    found = f"{gib(free)} free of {gib(memory.total)}"
    if group is not None and group.limit < memory.total:
        found = f"{found}, limited to {gib(group.limit)} by the control group"
    if Checkpointing.of(policy).enabled:
        room = MemoryRoom(available=free, held=0, fraction=policy.checkpoint.memory_limit_fraction)
        takes = _what_fits(policy, room.limit)
        advice = ""
        if state_gib is not None:
            takes, advice = _what_it_takes(policy, room, round(state_gib * 2**30 / shards), shards)
        found = f"{found}\na vault may use {gib(room.limit)}, less once the workers run\n{takes}"
        if advice:
            return CheckResult("warn", found, advice)
    if free < MIN_FREE_BYTES:
        return CheckResult("warn", found, "raise the limit, or lower checkpoint.memory_limit_fraction in the policy")
    return CheckResult("ok", found)


def _factors(policy: Policy, shards: int) -> list[int]:
    """Return the factor up to each of ``_USES``."""
    replicas = policy.checkpoint.replicas
    files = policy.checkpoint.durable.directory is not None
    replay = policy.keeps_older_snapshots
    return [
        memory_factor(shards=shards, replicas=1, replay=False, files=False),
        memory_factor(shards=shards, replicas=replicas, replay=False, files=False),
        memory_factor(shards=shards, replicas=replicas, replay=replay, files=False),
        memory_factor(shards=shards, replicas=replicas, replay=replay, files=files),
    ]


def _what_fits(policy: Policy, limit: int) -> str:
    lines = []
    for layout, shards in (("each host has the whole model (DDP)", 1), ("sharded (FSDP)", policy.checkpoint.replicas)):
        _, least, _, most = _factors(policy, shards)
        if least < most:
            less = f"; up to {gib(limit // least)} it is still protected, with {least} x"
        else:
            less = ""
        lines.append(f"{layout}: it takes {most} x a host's state of up to {gib(limit // most)}{less}")
    return "\n".join([*lines, "for your model, give --total-state-gib and --sharded-over"])


def _what_it_takes(policy: Policy, room: MemoryRoom, state: int, shards: int) -> tuple[str, str]:
    """Return the memory for a host's ``state``, item by item, and the advice for the first item that does not fit."""
    factors = _factors(policy, shards)
    advice = ""
    lines = [f"it takes up to {gib(factors[-1] * state)}: {factors[-1]} x the {gib(state)} of state on one host"]
    for (before, factor), (use, instead) in zip(pairwise([0, *factors]), _USES, strict=True):
        if factor > before:
            fits = room.fits(factor * state)
            lines.append(f"  {factor - before} x for {use}{'' if fits else ' (DOES NOT FIT)'}")
            advice = advice or ("" if fits else room.advice(factor * state, instead))
    return "\n".join(lines), advice
