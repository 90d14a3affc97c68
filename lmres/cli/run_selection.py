"""Determine which run a subcommand operates on.

The run is specified by torchrun's ``--rdzv-*`` options or ``PET_RDZV_*`` variables, or is discovered among the runs
that ``lmres run`` started on this host. The store's client is imported only then, because a command that reads files
does not need it.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

from lmres.errors import ConfigError
from lmres.prefix.reports import LocalRun, context_dirs, local_runs
from lmres.system.formatting import join_truncated

if TYPE_CHECKING:
    from lmres.observer.client import RunAddress

DEFAULT_RUN_ID = "none"
"""The default of torchrun's ``--rdzv-id``. ``lmres run`` replaces it."""


def add_run_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select a run. ``select_run`` reads them."""
    group = parser.add_argument_group("run selection (same as for torchrun; optional on a host that runs lmres run)")
    group.add_argument(
        "--rdzv-endpoint",
        metavar="HOST:PORT",
        help="rendezvous endpoint (default: PET_RDZV_ENDPOINT, or that of this host's run)",
    )
    group.add_argument("--rdzv-id", metavar="RUN", help="run id (default: PET_RDZV_ID, this host's run, or 'none')")
    group.add_argument(
        "--store-type", metavar="TYPE", help="store type (default: from --rdzv-conf or this host's run, or tcp)"
    )
    group.add_argument(
        "--rdzv-conf",
        metavar="CONF",
        help="rendezvous configuration, as given to torchrun (default: PET_RDZV_CONF)",
    )


def add_history_option(parser: argparse.ArgumentParser) -> None:
    """Add ``--checkpoints``, which selects a run by its files instead of its store."""
    parser.add_argument(
        "--checkpoints",
        metavar="DIR",
        help="read the run's history from this checkpoint directory or bucket, for example after its job has ended",
    )


def select_run(arguments: argparse.Namespace, env: Mapping[str, str] = os.environ) -> RunAddress:
    """Resolve the run's address from the arguments, the environment and the runs on this host.

    Raises:
        ConfigError: If no run is selected, the selection is ambiguous, or a value is invalid.
    """
    from lmres.observer.client import RunAddress
    from lmres.rendezvous.options import STORE_KEYS

    endpoint = arguments.rdzv_endpoint or env.get("PET_RDZV_ENDPOINT") or None
    run_id = resolve_run_id(arguments, env)
    store_conf = {key: value for key, value in resolve_rdzv_conf(arguments, env).items() if key in STORE_KEYS}

    secret_dirs: tuple[str, ...] = ()
    local_run = _find_local_run(endpoint, run_id)
    if local_run is not None:
        endpoint = local_run.endpoint
        run_id = local_run.run_id
        store_conf = local_run.conf | store_conf
        secret_dirs = tuple(local_run.secret_dirs)
    if not endpoint:
        raise ConfigError(
            "no run selected, and no matching 'lmres run' is running on this host: pass the same --rdzv-endpoint as to "
            "torchrun (or set PET_RDZV_ENDPOINT). For a run that has ended, use lmres incidents with --checkpoints "
            "DIR, or with --events FILE and the events file named in its log"
        )

    if arguments.store_type:
        store_conf["store_type"] = arguments.store_type
    return RunAddress(endpoint, run_id or DEFAULT_RUN_ID, store_conf, secret_dirs)


def _find_local_run(endpoint: str | None, run_id: str | None) -> LocalRun | None:
    """Find a matching run that ``lmres run`` started on this host, preferring one from the current directory.

    Raises:
        ConfigError: If several run ids match equally well.
    """
    runs = [run for run in local_runs() if run_id in (None, run.run_id)]
    runs = [run for run in runs if endpoint in (None, run.endpoint, *run.endpoint.split(";"))]
    for index, folder in enumerate(context_dirs()):
        runs_in_folder = [run for run in runs if run.folders[index] == folder]
        if runs_in_folder:
            runs = runs_in_folder
    if not runs:
        return None

    run_ids = sorted({run.run_id for run in runs})
    if len(run_ids) > 1:
        raise ConfigError(f"this host has several runs: {join_truncated(run_ids)}; choose one with --rdzv-id")
    return runs[0]


def resolve_rdzv_conf(arguments: argparse.Namespace, environ: Mapping[str, str]) -> Mapping[str, str]:
    """Parse ``--rdzv-conf`` into a mapping, falling back to ``PET_RDZV_CONF``."""
    from lmres.rendezvous.options import split_conf

    if arguments.rdzv_conf is not None:
        return split_conf(arguments.rdzv_conf)
    return split_conf(environ.get("PET_RDZV_CONF", ""))


def resolve_run_id(arguments: argparse.Namespace, environ: Mapping[str, str]) -> str | None:
    """Return the run id from ``--rdzv-id`` or ``PET_RDZV_ID``, or None if neither is set."""
    return arguments.rdzv_id or environ.get("PET_RDZV_ID") or None
