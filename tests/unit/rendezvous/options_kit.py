"""An agent's options, parsed from usual arguments."""

from __future__ import annotations

import pytest

from lmres.errors import ConfigError, ExitCode
from lmres.rendezvous.options import AgentOptions, parse_options


def options(config: dict[str, object] | None = None, **changes: object) -> AgentOptions:
    """Return the options with this ``--rdzv-conf``."""
    arguments: dict[str, object] = {
        "endpoint": "host-a:29500",
        "run_id": "run",
        "min_nodes": 2,
        "max_nodes": 3,
        "local_addr": None,
        "config": config or {},
    }
    return parse_options(**{**arguments, **changes})  # type: ignore[arg-type]


def refusal(config: dict[str, object] | None = None, **changes: object) -> str:
    """Return the message with which these options are refused."""
    with pytest.raises(ConfigError) as caught:
        options(config, **changes)
    assert caught.value.exit_code == ExitCode.BAD_CONFIGURATION
    return str(caught.value)
