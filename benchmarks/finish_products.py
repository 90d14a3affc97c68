"""The command lines of the products in ``benchmarks/finish.py``, and the timeouts that each rival has."""

from __future__ import annotations

import argparse
import math
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.finish_score import BASELINE, REPLICAS
from tests.e2e.kit.separate_hosts import SHARED

HOSTS = [f"host{number}" for number in range(REPLICAS + 1)]
"""The first has the store or the lighthouse. One is a spare."""
PORT = 29400
ENDPOINT = f"{HOSTS[0]}:{PORT}"
_FT_LAUNCHER = "nvidia_resiliency_ext.fault_tolerance.launcher"
PACKAGES = {"torchrun": "torch", "nvrx": "nvidia-resiliency-ext", "torchft": "torchft-nightly"}
DEFAULTS = {
    "torchrun": {"collective": 1800.0, "heartbeat": 15.0},
    "nvrx": {"collective": 1800.0, "hang": None},
    "torchft": {"collective": 60.0, "join": 60.0, "heartbeat": 5.0},
}
"""Each rival's timeouts, with their defaults in seconds: those of gloo, of ``c10d``'s three missed heartbeats, of
NVRx's ``rank_heartbeat_timeout``, which is off, and of torchft's manager and lighthouse."""
_RESTARTS = "--max-restarts=100"

Timeouts = Mapping[str, float | None]
Pythons = Sequence[tuple[str, str]]
"""The interpreters that have torchft and NVRx, by the rival's name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Product:
    """How a product is started.

    Attributes:
        line: The command of each host.
        service: A further command for the first host.
        files: The text of further files on each host, by their name.
        holds_spare: Whether the spare host runs ``line`` from the start, or only from the moment when a host is lost.
        ends_hung_worker: If it does not, the benchmark kills a hung worker once the training has continued,
            or like a watchdog.
    """

    line: str
    service: str = ""
    files: Mapping[str, str] = field(default_factory=dict)
    holds_spare: bool = True
    ends_hung_worker: bool = True


def add_arguments(parser: argparse.ArgumentParser, names: Sequence[str]) -> None:
    """Add the options that the search and the measurement share. ``names`` are the choices of ``--only``."""
    parser.add_argument("--rival", dest="pythons", action="append", default=[], type=_python, metavar="NAME=PYTHON")
    parser.add_argument("--only", nargs="+", default=names, choices=names, metavar="NAME", help=", ".join(names))
    parser.add_argument("--minutes", type=float, default=math.inf, help="begin no run after this time")
    parser.add_argument("--folder", type=Path, help="keep the logs here")


def _python(pair: str) -> tuple[str, str]:
    name, _, python = pair.partition("=")
    if name not in ("torchft", "nvrx") or not Path(python).is_file():
        raise argparse.ArgumentTypeError(f"found {pair!r}; expected torchft= or nvrx= with the path of an interpreter")
    return name, str(Path(python).absolute())


def versions(name: str, pythons: Pythons) -> dict[str, str]:
    """Return the versions of a product and of its torch. Raises ValueError if it is not installed."""
    python = dict(pythons).get(name, sys.executable)
    packages = list(dict.fromkeys([PACKAGES.get(name, name), "torch"]))
    look = f"import importlib.metadata as m; print(*map(m.version, {packages}))"
    done = subprocess.run([python, "-c", look], capture_output=True, text=True, timeout=60, check=False)
    if done.returncode != 0:
        raise ValueError(f"{python} lacks {' or '.join(packages)}; give --rival {name}=PYTHON, or use --only")
    return dict(zip(packages, done.stdout.split(), strict=True))


def own_products() -> dict[str, Product]:
    """Return the run without faults and both modes of ``lmres``."""
    return {
        BASELINE: _torchrun("train.py", DEFAULTS["torchrun"]),
        "lmres": _lmres("restart", "train.py"),
        "lmres-quorum": _lmres("quorum", "train.py --quorum"),
    }


def rival(name: str, timeouts: Timeouts, pythons: Pythons, save_every: int) -> Product:
    """Return a rival with these timeouts."""
    python = dict(pythons).get(name, sys.executable)
    if name == "torchft":
        return _torchft(python, timeouts)
    program = (
        f"train.py --checkpoint={SHARED}/checkpoint.pt --save-every={save_every} --timeout={timeouts['collective']}"
    )
    return _nvrx(python, program, timeouts) if name == "nvrx" else _torchrun(program, timeouts)


def _lmres(mode: str, program: str) -> Product:
    return Product(
        line=(
            f"lmres run --id finish --standbys 1 --checkpoints {SHARED}/checkpoints --policy policy.yaml -- "
            f"torchrun --nnodes={len(HOSTS)} --nproc-per-node=1 --rdzv-endpoint={ENDPOINT} {program}"
        ),
        files={"policy.yaml": f"schema_version: 1\nmode: {mode}\n"},
    )


def _torchrun(program: str, timeouts: Timeouts) -> Product:
    """``c10d`` recovers only if its workers do not share the store of the rendezvous."""
    heartbeats = ""
    if timeouts["heartbeat"] != DEFAULTS["torchrun"]["heartbeat"]:
        heartbeats = f"--rdzv-conf=keep_alive_interval=1,keep_alive_max_attempt={timeouts['heartbeat']:.0f}"
    return Product(
        line=(
            f"env TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 torchrun --nnodes={REPLICAS} --nproc-per-node=1 {_RESTARTS} "
            f"--rdzv-backend=c10d --rdzv-endpoint={ENDPOINT} --rdzv-id=finish {heartbeats} {program}"
        ),
        holds_spare=False,
    )


def _torchft(python: str, timeouts: Timeouts) -> Product:
    """Each replica has its own torchrun, as in torchft's README. The spare is a live replica."""
    flags = f"--bind 0.0.0.0:{PORT} --min_replicas {REPLICAS}"
    for name in ("join", "heartbeat"):
        flags += f" --{name}_timeout_ms {1000 * timeouts[name]:.0f}"
    return Product(
        line=(
            f"env TORCHFT_USE_OTEL=false TORCHFT_LIGHTHOUSE=http://{ENDPOINT} {python} -m torch.distributed.run "
            f"--standalone --nproc-per-node=1 {_RESTARTS} paced_torchft.py {timeouts['collective']}"
        ),
        service=f"env TORCHFT_USE_OTEL=false {Path(python).with_name('torchft_lighthouse')} {flags}",
        ends_hung_worker=False,
    )


def _nvrx(python: str, program: str, timeouts: Timeouts) -> Product:
    """With a hang timeout, it also looks at its workers every 0.1 s instead of every 5 s.

    Its sections would not help, because the slow step and the hang are in the same one. Its limit on restarts without
    progress is off, because the faults are close together.
    """
    if timeouts["hang"] is not None:
        program = (
            f"--ft-initial-rank-heartbeat-timeout=60 --ft-rank-heartbeat-timeout={timeouts['hang']} "
            f"--ft-workload-check-interval=0.1 --monitor-interval=0.1 heartbeats.py {program}"
        )
    return Product(
        line=(
            f"{python} -m {_FT_LAUNCHER} --nnodes={REPLICAS}:{len(HOSTS)} --nproc-per-node=1 {_RESTARTS} "
            f"--rdzv-endpoint={ENDPOINT} --rdzv-id=finish --ft-max-no-progress-cycles=0 {program}"
        ),
    )
