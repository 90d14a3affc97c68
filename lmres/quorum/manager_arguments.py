"""Check the arguments of a ``Manager``, and complete them from the environment."""

from __future__ import annotations

import logging
import os
import re
from datetime import timedelta
from enum import Enum

import torch.distributed as dist

from lmres.errors import ConfigError
from lmres.policy.messages import shown
from lmres.policy.values import number
from lmres.quorum.checkpointing import CheckpointTransport, PGTransport
from lmres.quorum.endpoint import RankPlace
from lmres.quorum.process_group import ProcessGroup, ProcessGroupGloo, unwrapped

log = logging.getLogger("lmres")


class WorldSizeMode(Enum):
    """How many replicas count in a mean. Only DYNAMIC, all living ones, is supported."""

    DYNAMIC = 0
    FIXED_WITH_SPARES = 1


def check_supported(pg: object, world_size_mode: WorldSizeMode, transport: object) -> None:
    """Raise ConfigError if the program wants what would change its results."""
    if pg is not None and not isinstance(pg, ProcessGroup):
        raise ConfigError(f"pg must be a lmres.quorum.ProcessGroupGloo or ProcessGroupNCCL, found {type(pg).__name__}")
    if WorldSizeMode(world_size_mode) is not WorldSizeMode.DYNAMIC:
        raise ConfigError("world_size_mode must be DYNAMIC: all living replicas count")
    if transport is not None and not isinstance(transport, CheckpointTransport):
        raise ConfigError(f"checkpoint_transport {type(transport).__name__} must be a CheckpointTransport")


def is_usable(transport: object) -> bool:
    """Return whether this transport can reach the other replicas, and warn if not."""
    if isinstance(transport, PGTransport) and not isinstance(unwrapped(transport.pg), ProcessGroupGloo):
        log.warning("Manager does not use checkpoint_transport: its group is no ProcessGroupGloo or ProcessGroupNCCL")
        return False
    return True


def name_needless(**given: object) -> None:
    """Warn of the arguments that have no effect."""
    if names := [name for name, value in given.items() if value is not None]:
        log.warning("Manager does not use %s: the replicas watch each other, and need no server", ", ".join(names))


def seconds(variable: str, given: timedelta | None) -> float | None:
    """Return a timeout. As in torchft, the variable comes first. Raises ConfigError."""
    if text := os.environ.get(variable, "").strip():
        found = number(text, "s")
        if found is None or found <= 0:
            raise ConfigError(f"{variable}: found {shown(text)}; allowed: seconds, more than 0")
        return found
    return None if given is None else given.total_seconds()


def place_of(
    replica_id: str | None, rank: int | None, ranks: int | None, store_addr: str | None, store_port: int | None
) -> RankPlace:
    """Return where this process is. torchrun's variables say what is not given."""
    rank = rank if rank is not None else int(os.environ.get("RANK", "0"))
    ranks = ranks if ranks is not None else int(os.environ.get("WORLD_SIZE", "1"))
    local_store = None
    if ranks > 1:
        host, port = store_addr or os.environ["MASTER_ADDR"], store_port or int(os.environ["MASTER_PORT"])
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # torchrun keeps this store for all attempts
        found = dist.TCPStore(host, port, is_master=False, wait_for_workers=False)
        nth = found.add(f"lmres/quorum/{attempt}/managers of {rank}", 1)  # this may not be the first one
        local_store = dist.PrefixStore(f"lmres/quorum/{attempt}/{nth}", found)
    digits = re.search(r"\d+$", replica_id or "")
    return RankPlace(slot=int(digits[0]) if digits else -1, rank=rank, ranks=ranks, local_store=local_store)
