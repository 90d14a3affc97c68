"""Select the run that a command is about, by the options of torchrun or else by its environment variables."""

from __future__ import annotations

import argparse
import os
from collections.abc import Mapping

from lmres.errors import ConfigError
from lmres.observer.client import RunAddress
from lmres.rendezvous.options import STORE_KEYS, split_conf


def add_run_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that select a run. ``select_run`` reads them."""
    add = parser.add_argument_group("which run (the same values as for torchrun)").add_argument
    add("--rdzv-endpoint", metavar="HOST:PORT", help="default: PET_RDZV_ENDPOINT")
    add("--rdzv-id", metavar="RUN", help="run id (default: PET_RDZV_ID, or 'none')")
    add("--store-type", metavar="TYPE", help="default: store_type of --rdzv-conf, or tcp")
    add("--rdzv-conf", metavar="CONF", help="only keys about the store are used (default: PET_RDZV_CONF)")


def select_run(arguments: argparse.Namespace, env: Mapping[str, str] = os.environ) -> RunAddress:
    """Read the selected run from the arguments and the environment. Raises ConfigError for wrong values."""
    endpoint = arguments.rdzv_endpoint or env.get("PET_RDZV_ENDPOINT") or ""
    if not endpoint:
        raise ConfigError("no run selected: give --rdzv-endpoint, the same as for torchrun (or set PET_RDZV_ENDPOINT)")
    about_store = {key: value for key, value in given_conf(arguments, env).items() if key in STORE_KEYS}
    if arguments.store_type:
        about_store["store_type"] = arguments.store_type
    return RunAddress(endpoint, given_run_id(arguments, env) or "none", about_store)  # torchrun's default


def given_conf(arguments: argparse.Namespace, environ: Mapping[str, str]) -> Mapping[str, str]:
    """Return the keys of ``--rdzv-conf``."""
    return split_conf(environ.get("PET_RDZV_CONF", "") if arguments.rdzv_conf is None else arguments.rdzv_conf)


def given_run_id(arguments: argparse.Namespace, environ: Mapping[str, str]) -> str | None:
    """Return the run id that was given, or None."""
    return arguments.rdzv_id or environ.get("PET_RDZV_ID") or None
