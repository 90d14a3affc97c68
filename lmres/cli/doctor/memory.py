"""The ``lmres doctor`` check of free host memory, with an estimate of how much the vault needs for snapshots."""

from itertools import pairwise

import psutil

from lmres.cli.doctor.finding import CheckResult
from lmres.gemini.protocol.budget import ANCHOR_MEMORY_ADVICE, memory_factor
from lmres.gemini.protocol.limits import VaultHeadroom
from lmres.policy.schema import Policy
from lmres.rendezvous.protocol.planner.resume import Checkpointing
from lmres.system import cgroups
from lmres.system.formatting import format_bytes

MIN_FREE_BYTES = 2 << 30
_MEMORY_USES = (
    ("the newest snapshot and the next one; without them nothing is protected", "shard over more hosts"),
    ("copies for other hosts, so that a state survives the loss of its host", "lower checkpoint.replicas"),
    ("two older snapshots, to roll back after silent data corruption", ANCHOR_MEMORY_ADVICE),
    ("a checkpoint that is still being written at the next snapshot", "accept that snapshots wait for the write"),
)
"""The uses of a vault's memory in order of priority, each with advice for the case that it does not fit."""


def check_memory(policy: Policy | None = None, state_gib: float | None = None, shards: int = 1) -> CheckResult:
    """Check that the host and its cgroup have enough free memory for snapshots.

    Args:
        policy: The policy to estimate for, or None for the default policy.
        state_gib: The size of the entire training state. If None, the result reports the largest state that fits.
        shards: The number of hosts over which the state is sharded.
    """
    policy = policy or Policy()
    memory = psutil.virtual_memory()
    group = min(cgroups.memory_groups(), key=lambda group: group.free, default=None)
    free = memory.available
    if group is not None:
        free = min(free, group.free)
    free = max(0, free)

    summary = f"{format_bytes(free)} free of {format_bytes(memory.total)}"
    if group is not None and group.limit < memory.total:
        summary = f"{summary}, limited to {format_bytes(group.limit)} by the control group"

    if Checkpointing.from_policy(policy).enabled:
        budget = VaultHeadroom(available=free, held=0, fraction=policy.checkpoint.memory_limit_fraction)
        estimate = _describe_capacity(policy, budget.limit)
        advice = ""
        if state_gib is not None:
            estimate, advice = _describe_usage(policy, budget, round(state_gib * 2**30 / shards), shards)
        summary = f"{summary}\na vault may use {format_bytes(budget.limit)}, less once the workers run\n{estimate}"
        if advice:
            return CheckResult("warn", summary, advice)
    if free < MIN_FREE_BYTES:
        return CheckResult("warn", summary, "raise the limit, or lower checkpoint.memory_limit_fraction in the policy")
    return CheckResult("ok", summary)


def pinned_bytes(state_gib: float, shards: int) -> int:
    """Return how much memory a host's workers pin with the default policy: the buffers of their own snapshots."""
    factor = memory_factor(shards=shards, replicas=1, replay=Policy().keeps_older_snapshots, files=False)
    return round(factor * state_gib * 2**30 / shards)


def vault_bytes(policy: Policy | None, state_gib: float | None, shards: int) -> int | None:
    """Return the most memory that a host's vault takes, or None if the size of the training state is unknown."""
    if state_gib is None:
        return None
    return round(_factors(policy or Policy(), shards)[-1] * state_gib * 2**30 / shards)


def _factors(policy: Policy, shards: int) -> list[int]:
    """Return the cumulative memory needed for each entry of ``_MEMORY_USES``, as a multiple of one host's state."""
    replicas = policy.checkpoint.replicas
    files = policy.checkpoint.durable.directory is not None
    replay = policy.keeps_older_snapshots
    return [
        memory_factor(shards=shards, replicas=1, replay=False, files=False),
        memory_factor(shards=shards, replicas=replicas, replay=False, files=False),
        memory_factor(shards=shards, replicas=replicas, replay=replay, files=False),
        memory_factor(shards=shards, replicas=replicas, replay=replay, files=files),
    ]


def _describe_capacity(policy: Policy, limit: int) -> str:
    """Describe the largest per-host training state that fits into ``limit`` bytes, for DDP and for FSDP."""
    lines = []
    for layout, shards in (("each host has the whole model (DDP)", 1), ("sharded (FSDP)", policy.checkpoint.replicas)):
        _, min_factor, _, max_factor = _factors(policy, shards)
        if min_factor < max_factor:
            fallback = f"; up to {format_bytes(limit // min_factor)} it is still protected, with {min_factor} x"
        else:
            fallback = ""
        lines.append(
            f"{layout}: it takes {max_factor} x a host's state of up to {format_bytes(limit // max_factor)}{fallback}"
        )
    return "\n".join([*lines, "for your model, give --total-state-gib and --sharded-over"])


def _describe_usage(policy: Policy, budget: VaultHeadroom, state_bytes: int, shards: int) -> tuple[str, str]:
    """Itemize the memory that a vault needs for a training state of a known size.

    Args:
        policy: The policy, which determines how many snapshots the vault keeps.
        budget: The memory that the vault may use.
        state_bytes: The size of the training state on one host.
        shards: The number of hosts over which the state is sharded.

    Returns:
        The itemized text, and advice for the first item that does not fit (empty if all fit).
    """
    factors = _factors(policy, shards)
    advice = ""
    lines = [
        f"it takes up to {format_bytes(factors[-1] * state_bytes)}: "
        f"{factors[-1]} x the {format_bytes(state_bytes)} of state on one host"
    ]
    for (previous_factor, factor), (purpose, alternative) in zip(pairwise([0, *factors]), _MEMORY_USES, strict=True):
        if factor <= previous_factor:
            continue
        line = f"  {factor - previous_factor} x for {purpose}"
        if not budget.fits(factor * state_bytes):
            line += " (DOES NOT FIT)"
            if not advice:
                advice = budget.describe_limit(factor * state_bytes, alternative)
        lines.append(line)
    return "\n".join(lines), advice
