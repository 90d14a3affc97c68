"""Publish the longest timeout that the program has given a process group, which extends the long hang timeout."""

from collections.abc import Callable
from datetime import timedelta

import torch.distributed as dist
from torch.distributed import constants, distributed_c10d

from lmres.adapters.interpose import patches, table
from lmres.adapters.runtime.agent_link import WorkerSession
from lmres.link.page import GROUP_TIMEOUT_OFFSET, WORD

_FUNCTIONS = ("_check_valid_timeout", "_set_pg_timeout", "set_timeout")
"""Torch passes the timeout of each new group to the first function. The others change it, depending on the version."""


def install(session: WorkerSession) -> None:
    """Patch the functions that receive a timeout. Torch's default objects do not count as the program's choice."""

    def wrap(original: Callable[..., object]) -> Callable[..., object]:
        def call(timeout: object, *args: object, **kwargs: object) -> object:
            is_default = timeout is constants.default_pg_timeout or timeout is constants.default_pg_nccl_timeout
            if isinstance(timeout, timedelta) and not is_default:
                (longest_ms,) = WORD.unpack_from(session.page, GROUP_TIMEOUT_OFFSET)
                timeout_ms = timeout // timedelta(milliseconds=1)
                WORD.pack_into(session.page, GROUP_TIMEOUT_OFFSET, max(longest_ms, timeout_ms))
            return original(timeout, *args, **kwargs)

        return call

    for name in _FUNCTIONS:
        if hasattr(distributed_c10d, name):
            patches.wrap(table.GROUP_TIMEOUTS, distributed_c10d, name, wrap, dist)
