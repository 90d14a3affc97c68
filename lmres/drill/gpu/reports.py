"""The records that the scripts of the GPU trial print, as lines of the form ``report CLASS JSON``."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, TypeVar

import msgspec

Report = TypeVar("Report")


@dataclass(frozen=True, slots=True, kw_only=True)
class Gpu:
    """One visible GPU. ``error`` says why no CUDA context could be created on it."""

    name: str
    free_bytes: int = 0
    total_bytes: int = 0
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """The GPUs of this host, in torch's order. ``error`` says why CUDA could not be initialized."""

    versions: dict[str, str]
    visible_devices: str | None = None
    gpus: tuple[Gpu, ...] = ()
    error: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RankReport:
    """The device memory that one worker process has used so far.

    Attributes:
        peak_bytes: The peak of the memory requested from torch's allocator.
        contexts: The number of GPUs on which the process has a CUDA context. Each takes hundreds of megabytes that
            the allocator does not count.
    """

    rank: int
    peak_bytes: int = 0
    contexts: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Timing(RankReport):
    """The mean step time of one rank, without the first steps."""

    step_ms: float


@dataclass(frozen=True, slots=True, kw_only=True)
class FinalState(RankReport):
    """One rank's result: a digest of its parameters, buffers and optimizer state, and a sample of its weights."""

    digest: str
    weights: tuple[float, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Pinned:
    """How long one process has needed to pin its buffer, and how many chunks of it the driver has refused."""

    pin_s: float
    failed_chunks: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Checked:
    """The result for one of ``assumptions.table.ASSUMPTIONS``. ``detail`` says why it is broken or unchecked."""

    name: str
    status: Literal["holds", "broken", "unchecked"]
    detail: str = ""


def parse_reports(lines: Iterable[str], kind: type[Report]) -> list[Report]:
    """Return the reports of one class in a log. An unfinished line of another process may precede a report."""
    marker = f"report {kind.__name__} "
    texts = [line.partition(marker)[2] for line in lines if marker in line]
    return [msgspec.convert(json.loads(text), kind) for text in texts]  # msgspec's own parser rejects NaN
