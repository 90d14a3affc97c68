"""The schema and the fault schedule of a campaign, a YAML file that describes a run and the faults to inject.

schema_version: 1
cluster: {active: 2, standbys: 1}
faults:
  - {what: kill_worker, step: 50}
  - {what: [kill_node, kill_vault]}     # two at once, as soon as the run has settled
"""

# ruff: noqa: RUF009 - the calls in the defaults declare fields: they return dataclass fields.

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Annotated, Final, Literal

from msgspec import Meta

from lmres.drill.faults import FAULT_KINDS
from lmres.drill.outages import TracedFault, length_days
from lmres.drill.score import MIN_VOTERS
from lmres.errors import ConfigError
from lmres.policy.load import read_bytes
from lmres.policy.messages import format_value, suggest_name
from lmres.policy.paths import local_path
from lmres.policy.schema import AUTO, Count, Line, Policy, Seconds, setting
from lmres.policy.section import Section
from lmres.policy.strict_yaml import read_section

CAMPAIGN_DIR: Final = Path(__file__).parent / "campaigns"
BUILTIN_CAMPAIGNS: Final = tuple(sorted(path.stem for path in CAMPAIGN_DIR.glob("*.yaml")))
SmallCount = Annotated[int, Meta(ge=1, le=64)]
REPAIR_DELAY_S = 2.0
"""The delay between a listed fault and the repair of its node, provided that the run has recovered."""
RANDOM_REPAIR_DELAY_S = (3.0, 8.0)
DOUBLE_FAULT_PROBABILITY = 0.1
OVERLAP_PROBABILITY = 0.2
"""Fraction of the random faults that do not wait until the run has recovered."""
MIN_GAP_S = 10.0
"""The minimum time between two replayed faults. A run on a single host needs this long to recover."""
CRASH_KINDS = frozenset(
    {"Unknown Error", "Power Supply", "Motherboard", "CPU", "System Crash", "Operating System", "Other Failures"}
)
"""Fault kinds in a trace that crash a server immediately, before a health check can detect them."""
MAINTENANCE_KINDS = frozenset({"Change", "Test", "Training Task Troubleshooting"})
"""Fault kinds in a trace for which an operator drains the server."""
_DEFAULT_RANDOM_KINDS = tuple(name for name, kind in FAULT_KINDS.items() if kind.weight)


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterSize(Section):
    """How many agents run on this host, and how many workers each of them has."""

    active: SmallCount = setting(2, "Number of agents that train.")
    standbys: Annotated[int, Meta(ge=0, le=64)] = setting(1, "Number of standby agents.")
    workers: SmallCount = setting(1, "Number of workers per agent.")


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultEntry(Section):
    """An entry of a campaign's ``faults`` list: one fault, or several simultaneous faults."""

    what: Line | tuple[Line, ...]
    step: Count | None = setting(None, "Earliest training step at which the fault is injected.")
    at_s: Seconds | None = setting(None, "Earliest time of the fault, in seconds after the first step.")

    @property
    def kinds(self) -> tuple[str, ...]:
        if isinstance(self.what, str):
            return (self.what,)
        return self.what

    def problems(self) -> Iterator[tuple[str, str]]:
        yield from _check_fault_kinds("what", self.kinds)


@dataclass(frozen=True, slots=True, kw_only=True)
class RandomFaults(Section):
    """Settings for random faults. A tenth are double faults, and a fifth do not wait for the previous recovery."""

    every_s: Annotated[float, Meta(ge=1, le=3600)] | None = setting(None, "Seconds between two faults, on average.")
    what: tuple[Line, ...] = setting(_DEFAULT_RANDOM_KINDS, "Kinds of faults to choose from.")

    def problems(self) -> Iterator[tuple[str, str]]:
        yield from _check_fault_kinds("what", self.what)


@dataclass(frozen=True, slots=True, kw_only=True)
class Campaign(Section):
    """The contents of a campaign file. Its faults are either listed, random, or replayed from a trace."""

    schema_version: Literal[1] = setting(1, "Version of this file format.")
    cluster: ClusterSize = ClusterSize()
    program: tuple[Line, ...] = setting((), "Your script and its arguments, as for torchrun; empty: built-in program.")
    policy: Policy = Policy()
    seed: Count = setting(1, "Random seed for the choice of target nodes and of random faults.")
    faults: tuple[FaultEntry, ...] = ()
    random: RandomFaults = RandomFaults()
    replay: bool = setting(False, "Replay a trace of real faults.")
    minutes: Annotated[float, Meta(gt=0, le=100_000)] = setting(30.0, "How long to inject random or replayed faults.")

    @property
    def kinds(self) -> frozenset[str]:
        """The fault kinds that the campaign names. Replayed faults are omitted, because any run supports them."""
        kinds = {kind for line in self.faults for kind in line.kinds}
        if self.random.every_s:
            kinds.update(self.random.what)
        return frozenset(kinds)

    def problems(self) -> Iterator[tuple[str, str]]:
        sources = [bool(self.faults), self.random.every_s is not None, self.replay]
        if sources.count(True) != 1:
            yield "faults", "allowed: exactly one of faults, random (with every_s) and replay: true"

        in_program_kinds = sorted(kind for kind in self.kinds if FAULT_KINDS[kind].in_program)
        if self.program and in_program_kinds:
            names = ", ".join(in_program_kinds)
            yield "program", f"only the built-in program can cause {names}; remove these faults or the program field"
        if "kill_standby" in self.kinds and not self.cluster.standbys:
            yield "cluster", "kill_standby needs standbys: 1 or more"

        yield from self._policy_problems()
        if self.policy.mode == "quorum":
            yield from self._quorum_problems()

    def _kinds_reported_as(self, *failure_classes: str) -> list[str]:
        return sorted(kind for kind in self.kinds if FAULT_KINDS[kind].failure_class in failure_classes)

    def _policy_problems(self) -> Iterator[tuple[str, str]]:
        """Yield the field and the problem for each policy setting that is unsuitable for the campaign's faults."""
        hangs = self._kinds_reported_as("hang", "collective_desync")
        if hangs and self.policy.detection.hang_timeout_s == AUTO:
            problem = "found auto, which waits for a minute or more"
            yield "policy.detection.hang_timeout_s", f"{problem}; allowed with {hangs[0]}: seconds, such as 5"
        lasting = self._kinds_reported_as("hang", "collective_desync", "silent_corruption", "bad_numbers")
        if lasting and self.policy.only_reports:
            problem = "found report, after which the run would stay hung or damaged"
            yield "policy.detection.action", f"{problem}; allowed with {lasting[0]}: act"
        if "wrong_layer" in self.kinds and self.policy.checkpoint.interval_steps == AUTO:
            problem = "found auto, which can delay the corruption check by minutes on a busy host"
            yield "policy.checkpoint.interval_steps", f"{problem}; allowed with wrong_layer: a number, such as 4"
        if "nan" in self.kinds and self.policy.recovery.on_nonfinite == "report":
            problem = "found report, which continues training after a NaN"
            yield "policy.recovery.on_nonfinite", f"{problem}; allowed with nan: auto, retry, skip"

    def _quorum_problems(self) -> Iterator[tuple[str, str]]:
        """Yield the field and the problem for each setting that a drill in quorum mode does not support."""
        quorum = self.policy.quorum
        if quorum.world != "fixed":
            yield "policy.quorum.world", f"found {quorum.world}; allowed in a drill: fixed"
        if quorum.algorithm != "ddp" and not self.program:
            problem = f"found {quorum.algorithm}, whose replicas differ between synchronizations and cannot be compared"
            yield "policy.quorum.algorithm", f"{problem}; use ddp, or a campaign with a program of your own"

        voted_kinds = self._kinds_reported_as("silent_corruption", "collective_desync")
        if voted_kinds:
            min_replicas = max(MIN_VOTERS, quorum.min_replicas)
            reason = f", because {voted_kinds[0]} is found by a majority vote"
        else:
            min_replicas = max(2, quorum.min_replicas)
            reason = ""
        active = self.cluster.active
        if active % quorum.replica_nodes or active < min_replicas * quorum.replica_nodes:
            allowed = f"{min_replicas} or more whole replicas of quorum.replica_nodes: {quorum.replica_nodes}"
            yield "cluster.active", f"found {active}; allowed: {allowed}{reason}; set it in a campaign of your own"


def _check_fault_kinds(field: str, kinds: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    if not kinds:
        yield field, "found an empty list; allowed: one kind of fault or more"
    for kind in kinds:
        if kind not in FAULT_KINDS:
            yield field, f"unknown fault {format_value(kind)}; {suggest_name(kind, FAULT_KINDS)}"


def load_campaign(name: str) -> Campaign:
    """Load a built-in campaign by name, or a campaign file by path.

    Raises:
        ConfigError: If the campaign does not exist or is invalid.
    """
    path = (
        CAMPAIGN_DIR / f"{name}.yaml" if name in BUILTIN_CAMPAIGNS else local_path(name, what="campaign", to_read=True)
    )
    if Path(path).suffix.lower() not in (".yaml", ".yml"):
        raise ConfigError(
            f"no campaign {format_value(name)}; allowed: {', '.join(BUILTIN_CAMPAIGNS)}, or the path of a .yaml file"
        )
    data = read_bytes(path, what="campaign")
    return read_section(data, Campaign, source=f"campaign {path}", version="schema_version")


# -- scheduling: listed, random or replayed faults --------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ScheduledFaults:
    """Faults to inject simultaneously, and the conditions under which they are due.

    Attributes:
        kinds: The fault kinds, as keys of ``FAULT_KINDS``.
        step: The earliest training step.
        at_s: The earliest time, in seconds after the first step.
        gap_s: The minimum delay after the previous fault, counted from the end of ``wait_for``.
        wait_for: What must happen first: all nodes are back in use (``complete``), training has resumed
            (``recovered``), or ``nothing``.
        repair_delay_s: The delay between a fault and the repair of its node.
    """

    kinds: tuple[str, ...]
    step: int = 0
    at_s: float = 0.0
    gap_s: float = 0.0
    wait_for: Literal["complete", "recovered", "nothing"] = "complete"
    repair_delay_s: float = REPAIR_DELAY_S


def schedule_faults(campaign: Campaign, trace: Sequence[TracedFault]) -> Iterator[ScheduledFaults]:
    """Return an iterator over a campaign's faults, in order. It is infinite for random faults."""
    if campaign.replay:
        return iter(schedule_from_trace(trace, campaign.minutes * 60, campaign.cluster.standbys))
    if campaign.random.every_s is not None:
        return random_faults(campaign.random, campaign.random.every_s, Random(campaign.seed))
    return (ScheduledFaults(kinds=line.kinds, step=line.step or 0, at_s=line.at_s or 0.0) for line in campaign.faults)


def random_faults(settings: RandomFaults, every_s: float, rng: Random) -> Iterator[ScheduledFaults]:
    """Yield random faults forever, with exponentially distributed gaps of about ``every_s`` seconds."""
    weights = [max(1, FAULT_KINDS[kind].weight) for kind in settings.what]
    while True:
        count = 2 if rng.random() < DOUBLE_FAULT_PROBABILITY else 1
        yield ScheduledFaults(
            kinds=tuple(rng.choices(settings.what, weights, k=count)),
            gap_s=min(4 * every_s, rng.expovariate(1 / every_s)),
            wait_for="nothing" if rng.random() < OVERLAP_PROBABILITY else "recovered",
            repair_delay_s=rng.uniform(*RANDOM_REPAIR_DELAY_S),
        )


def schedule_from_trace(trace: Sequence[TracedFault], duration_s: float, standbys: int) -> list[ScheduledFaults]:
    """Compress a trace into a fault schedule that lasts ``duration_s``.

    A drill has fewer nodes than the traced cluster. A fault is therefore dropped if all standbys would already be in
    use, or if it follows the previous fault by less than ``MIN_GAP_S``.
    """
    seconds_per_day = duration_s / length_days(trace)
    schedule: list[ScheduledFaults] = []
    repair_times: list[float] = []
    for outage in trace:
        at_s = outage.start_days * seconds_per_day
        end_s = min(outage.end_days * seconds_per_day, duration_s)
        repair_times = [repair_s for repair_s in repair_times if repair_s > at_s]
        is_spaced_out = not schedule or at_s >= schedule[-1].at_s + MIN_GAP_S
        if len(repair_times) < standbys and is_spaced_out:
            repair_times.append(end_s)
            schedule.append(
                ScheduledFaults(
                    kinds=(drill_fault_kind(outage.kind),), at_s=at_s, wait_for="recovered", repair_delay_s=end_s - at_s
                )
            )
    return schedule


def drill_fault_kind(kind: str) -> str:
    """Map a fault kind from a trace to the drill fault that simulates it."""
    name = kind.title().rstrip(".")
    if name in MAINTENANCE_KINDS:
        return "drain"
    if name in map(str.title, CRASH_KINDS):
        return "kill_node"
    return "unhealthy"
