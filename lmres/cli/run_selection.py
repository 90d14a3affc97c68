"""Select the run that a command is about, by torchrun's options or variables, or among those of ``lmres run``."""

import argparse
import os
from collections.abc import Mapping

from lmres.errors import ConfigError
from lmres.observer.client import RunAddress
from lmres.prefix.reports import LocalRun, local_runs, own_folders
from lmres.rendezvous.options import STORE_KEYS, split_conf
from lmres.system.words import first_few


def add_run_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select a run. ``select_run`` reads them."""
    add = parser.add_argument_group("which run (as for torchrun; not needed on a host of lmres run)").add_argument
    add("--rdzv-endpoint", metavar="HOST:PORT", help="default: PET_RDZV_ENDPOINT")
    add("--rdzv-id", metavar="RUN", help="run id (default: PET_RDZV_ID, or 'none')")
    add("--store-type", metavar="TYPE", help="default: store_type of --rdzv-conf, or tcp")
    add("--rdzv-conf", metavar="CONF", help="only keys about the store are used (default: PET_RDZV_CONF)")


def select_run(arguments: argparse.Namespace, env: Mapping[str, str] = os.environ) -> RunAddress:
    """Read the selected run from the arguments and the environment. Raises ConfigError for wrong values."""
    endpoint = arguments.rdzv_endpoint or env.get("PET_RDZV_ENDPOINT") or None
    run_id = given_run_id(arguments, env)
    about_store = {key: value for key, value in given_conf(arguments, env).items() if key in STORE_KEYS}
    if (run := _local_run(endpoint, run_id)) is not None:
        endpoint = run.endpoint
        run_id = run.run_id
        about_store = run.conf | about_store
    if not endpoint:
        raise ConfigError(
            "no run selected, and no lmres run is running on this host: give --rdzv-endpoint, the same as for torchrun "
            "(or set PET_RDZV_ENDPOINT). For a run that is over: lmres incidents --events FILE, as its log names it"
        )
    if arguments.store_type:
        about_store["store_type"] = arguments.store_type
    return RunAddress(endpoint, run_id or "none", about_store)  # torchrun's default


def _local_run(endpoint: str | None, run_id: str | None) -> LocalRun | None:
    """Return the run of ``lmres run`` on this host that fits. Of several, it is the one started in this folder."""
    runs = [run for run in local_runs() if run_id in (None, run.run_id)]
    runs = [run for run in runs if endpoint in (None, run.endpoint, *run.endpoint.split(";"))]
    for at, folder in enumerate(own_folders()):
        runs = [run for run in runs if run.folders[at] == folder] or runs
    if len(names := sorted({run.run_id for run in runs})) > 1:
        raise ConfigError(f"this host has several runs: {first_few(names)}; choose one with --rdzv-id")
    return runs[0] if runs else None


def given_conf(arguments: argparse.Namespace, environ: Mapping[str, str]) -> Mapping[str, str]:
    """Return the keys of ``--rdzv-conf``."""
    return split_conf(environ.get("PET_RDZV_CONF", "") if arguments.rdzv_conf is None else arguments.rdzv_conf)


def given_run_id(arguments: argparse.Namespace, environ: Mapping[str, str]) -> str | None:
    """Return the run id that was given, or None."""
    return arguments.rdzv_id or environ.get("PET_RDZV_ID") or None
