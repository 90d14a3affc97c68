"""The command lines of the products in ``benchmarks/finish.py``, and a statement of their settings."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.finish_score import BASELINE, REPLICAS
from benchmarks.products import FT_LAUNCHER
from tests.e2e.kit.separate_hosts import SHARED

HOSTS = [f"host{number}" for number in range(REPLICAS + 1)]
"""The first has the store or the lighthouse. One is a spare."""
ENDPOINT = f"{HOSTS[0]}:29400"
_RESTARTS = "--max-restarts=100"
_KEEP_ALIVE_ATTEMPTS = 3
_DEFAULT_SILENCE_S = {"lmres": 15, "torchrun": 15, "torchft": 5}
"""After how long each product by default gives up a host that sends no heartbeats."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Product:
    """How a product is started.

    Attributes:
        python: The interpreter that has it installed.
        package: The name of its distribution.
        line: The command of each host. ``{number}`` is replaced with the host's number.
        settings: Its settings in words, for the output.
        service: A further command for the first host.
        files: The text of further files on each host, by their name.
        holds_spare: Whether the spare host runs ``line`` from the start, or only from the moment when a host is lost.
    """

    python: str
    package: str
    line: str
    settings: str
    service: str = ""
    files: Mapping[str, str] = field(default_factory=dict)
    holds_spare: bool = True


def products(pythons: Mapping[str, str], timeout_s: int, save_every: int) -> dict[str, Product]:
    """Return all products, in the order of ``LABELS``. ``pythons`` has the interpreters of torchft and NVRx."""
    saving = f"train.py --checkpoint={SHARED}/checkpoint.pt --save-every={save_every} --timeout={timeout_s}"
    saves = f"the program saves every {save_every} steps; process group timeout {timeout_s} s"
    return {
        BASELINE: _torchrun("train.py", "no checkpoints", _DEFAULT_SILENCE_S["torchrun"]),
        "lmres": _lmres("restart", "train.py", timeout_s),
        "lmres-tuned": _lmres("restart", "train.py", timeout_s, f"checkpoint.interval_steps: {save_every}"),
        "lmres-quorum": _lmres("quorum", "train.py --quorum", timeout_s),
        "torchrun": _torchrun(saving, f"{saves}; the spare's launcher starts the moment a host is lost", timeout_s),
        "torchft": _torchft(pythons.get("torchft", sys.executable), timeout_s),
        "nvrx": _nvrx(pythons.get("nvrx", sys.executable), saving, saves, timeout_s),
    }


def _lmres(mode: str, program: str, timeout_s: int, *more: str) -> Product:
    silence_s = min(timeout_s, _DEFAULT_SILENCE_S["lmres"])
    policy = [f"mode: {mode}", f"detection.hang_timeout_s: {timeout_s}", f"heartbeat.timeout_s: {silence_s}", *more]
    return Product(
        python=sys.executable,
        package="lmres",
        line=(
            f"lmres run --id finish --standbys 1 --checkpoints {SHARED}/checkpoints --policy policy.yaml -- "
            f"torchrun --nnodes={len(HOSTS)} --nproc-per-node=1 --rdzv-endpoint={ENDPOINT} {program}"
        ),
        files={"policy.yaml": "\n".join(["schema_version: 1", *policy, ""])},
        settings=f"one standby; {'; '.join(policy)}; otherwise the default policy",
    )


def _torchrun(program: str, settings: str, timeout_s: int) -> Product:
    """``c10d`` recovers only if its workers do not share the store of the rendezvous."""
    interval_s = max(1, min(timeout_s, _DEFAULT_SILENCE_S["torchrun"]) // _KEEP_ALIVE_ATTEMPTS)
    return Product(
        python=sys.executable,
        package="torch",
        line=(
            f"env TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 torchrun --nnodes={REPLICAS} --nproc-per-node=1 {_RESTARTS} "
            f"--rdzv-backend=c10d --rdzv-endpoint={ENDPOINT} --rdzv-id=finish "
            f"--rdzv-conf=keep_alive_interval={interval_s} {program}"
        ),
        holds_spare=False,
        settings=f"c10d, which gives up a host after {interval_s * _KEEP_ALIVE_ATTEMPTS} s of silence; {settings}",
    )


def _torchft(python: str, timeout_s: int) -> Product:
    """The flags of the lighthouse are those of torchft's README, and each replica has its own torchrun, as there."""
    silence_ms = 1000 * min(timeout_s, _DEFAULT_SILENCE_S["torchft"])
    flags = (
        f"--min_replicas {REPLICAS} --quorum_tick_ms 100 --join_timeout_ms 10000 --heartbeat_timeout_ms {silence_ms}"
    )
    return Product(
        python=python,
        package="torchft-nightly",
        line=(
            f"env TORCHFT_USE_OTEL=false TORCHFT_LIGHTHOUSE=http://{ENDPOINT} {python} -m torch.distributed.run "
            f"--standalone --nproc-per-node=1 {_RESTARTS} paced_torchft.py {{number}} {REPLICAS} {timeout_s}"
        ),
        service=f"{Path(python).with_name('torchft_lighthouse')} --bind 0.0.0.0:{ENDPOINT.partition(':')[2]} {flags}",
        settings=(
            f"the spare is a live replica (FIXED_WITH_SPARES); lighthouse {flags}; manager and process group timeout "
            f"{timeout_s} s; a hung worker is ended for it after {timeout_s} s, since it has no watchdog for that"
        ),
    )


def _nvrx(python: str, program: str, saves: str, timeout_s: int) -> Product:
    return Product(
        python=python,
        package="nvidia-resiliency-ext",
        line=(
            f"{python} -m {FT_LAUNCHER} --nnodes={REPLICAS}:{len(HOSTS)} --nproc-per-node=1 {_RESTARTS} "
            f"--rdzv-endpoint={ENDPOINT} --rdzv-id=finish --ft-initial-rank-heartbeat-timeout=60 "
            f"--ft-rank-heartbeat-timeout={timeout_s} heartbeats.py {program}"
        ),
        settings=f"ft_launcher with one hot spare; a heartbeat in each step, with a timeout of {timeout_s} s; {saves}",
    )
