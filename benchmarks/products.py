"""Start each compared product with its own launcher: one host, one worker per agent, the same DDP program.

Products run with their defaults, with two exceptions. The hang timeout is ``HANG_S`` where a product needs one to
detect hangs. And a product that supports a spare node has one.

Under a launcher that keeps no state, the program writes a checkpoint every ``SAVE_EVERY`` steps. torchft has its own
API, so its program is adapted. NVIDIA's launcher detects hangs only in programs that send heartbeats, so a hook sends
one after each step.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.trial import Resumed, Trial
from lmres.drill.cluster import C10D, ClusterError, Node, wait_until

FAULTS = ("crash", "busy", "early", "hang", "node")
HANG_S = 5
SAVE_EVERY = 500
"""The default of Transformers' Trainer and of TorchTitan."""
START_S = 90.0
HERE = Path(__file__).parent / "programs"
FT_LAUNCHER = "nvidia_resiliency_ext.fault_tolerance.launcher"


@dataclass(frozen=True, slots=True, kw_only=True)
class Product:
    """A compared product. ``start`` launches its agents and waits until all train; the second agent is the victim.

    ``module`` must be importable. ``survives``: the other processes continue without a restart. ``saves``: the program
    writes checkpoints. ``start_replacement`` starts a new agent after a lost node, for a product without spares.
    """

    name: str
    python: str
    module: str
    start: Callable[[Trial, str], None]
    note: str = ""
    survives: bool = False
    saves: bool = False
    start_replacement: Callable[[Trial, str], Node] | None = None

    def missing(self) -> str:
        """Return why the product can not run here, or an empty text."""
        look = f"import {self.module}, torch; print(getattr({self.module}, '__version__', ''))"
        try:
            done = subprocess.run([self.python, "-c", look], capture_output=True, text=True, timeout=120, check=False)
        except (OSError, subprocess.TimeoutExpired) as error:
            return str(error)
        lines = done.stderr.strip().splitlines()
        return "" if done.returncode == 0 else f"not installed ({lines[-1] if lines else done.returncode})"


def hurt(product: Product, trial: Trial, fault: str) -> float:
    """Cause the fault at the second agent. Returns its time."""
    victim = trial.agents[1]
    if fault in ("crash", "busy", "early"):
        return trial.kill_worker(victim)
    if fault == "hang":
        return trial.stop_worker(victim)
    fault_s = victim.kill_node()
    if product.start_replacement is not None:
        product.start_replacement(trial, "replacement")
    return fault_s


def resumed(product: Product, trial: Trial, fault_s: float, bound_s: float) -> Resumed | None:
    """Wait until the run is past the step where it was. Returns None if it is not in time."""
    if not product.survives:
        return trial.caught_up(fault_s, bound_s)
    old = trial.lines("life", trial.agents[1])[-1].pid

    def next_step() -> float | None:
        """Return the time of the first committed step without the victim, or with its successor."""
        steps = [t for t in trial.lines("step") if t.at_s > fault_s and t.pid != old]
        return min((t.at_s for t in steps if t.more == ("1",) or t.pid not in before), default=None)

    before = {t.pid for t in trial.lines("life") if t.at_s <= fault_s}
    try:
        step_s = wait_until("the next committed step", next_step, bound_s) - fault_s
    except ClusterError:
        return None
    return Resumed(step_s=step_s, past_s=step_s, again=0)


def in_turn(trial: Trial, names: str, start: Callable[[str], Node], timeout_s: float = START_S) -> None:
    """Start the agents one after the other. The first one hosts the store, so the others wait until it listens."""
    for number, name in enumerate(names, 1):
        agent = start(name)
        if number == 1:
            wait_until("the first agent to listen", partial(_listens, agent, trial.port), START_S)
            time.sleep(0.5)
        elif number == 2:
            trial.wait_training(2, timeout_s)


def _listens(agent: Node, port: int) -> bool:
    if not agent.is_alive:
        raise ClusterError(f"{agent.name} has ended; the end of its log:\n{agent.log[-2000:]}")
    with socket.socket() as s:
        return s.connect_ex(("127.0.0.1", port)) == 0


# -- the products -----------------------------------------------------------------------------------------------------


def _start_lmres(trial: Trial, fault: str) -> None:
    hang = f"detection: {{hang_timeout_s: {HANG_S}.0}}\n" if fault == "hang" else ""
    trial.set_policy(f"schema_version: 1\nobserve: {{log_level: debug}}\n{hang}")
    if fault == "early":
        trial.form("a", "b")
        trial.wait_training(2, START_S)
        return
    trial.form("a", "b", "c")
    trial.wait_warm(START_S)


def _start_c10d(trial: Trial, fault: str) -> None:
    trial.nnodes = "2:2"
    in_turn(trial, "ab", partial(_start_c10d_agent, trial))


def _start_c10d_agent(trial: Trial, name: str) -> Node:
    """Start an agent of ``c10d``, which recovers only if its workers do not share the store of the rendezvous."""
    return trial.start(name, args=C10D, env={"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"})


def _start_ft_launcher(trial: Trial, fault: str) -> None:
    def start(name: str) -> Node:
        command = [
            trial.python,
            *("-m", FT_LAUNCHER),
            "--nnodes=2:3",
            "--nproc-per-node=1",
            "--max-restarts=10",
            f"--rdzv-endpoint={trial.endpoint}",
            f"--rdzv-id={trial.run_id}",
            f"--rdzv-conf=is_host={name == 'a'}",  # otherwise every launcher on this host tries to serve the store
        ]
        if fault == "hang":
            command += ["--ft-initial-rank-heartbeat-timeout=60", f"--ft-rank-heartbeat-timeout={HANG_S}"]
            command.append(str(HERE / "heartbeats.py"))
        return trial.run(name, [*command, *trial.program], {"NVRX_ENABLE_MULTI_LAUNCHERS_PER_NODE": "1"})

    in_turn(trial, "abc", start)


def _start_lm_resiliency(trial: Trial, fault: str) -> None:
    """Start lm-resiliency without a worker config, because its parts inside the workers need NCCL."""

    def start(name: str) -> Node:
        private = trial.folder / name
        private.mkdir(mode=0o700, exist_ok=True)
        identity = trial.folder / f"{name}.machine-id"
        identity.write_text(f"{ord(name):032x}\n")
        conf = f"store_type=tcp,lm_resiliency_restart_context_path={private / 'context.json'}"
        arguments = trial.arguments(name, args={"--rdzv-conf": conf})
        command = [trial.python, str(HERE / "lm_resiliency_torchrun.py"), *arguments]
        return trial.run(name, command, {"LM_RESILIENCY_MACHINE_ID_PATH": str(identity)})

    in_turn(trial, "abc", start)


def _start_torchft(trial: Trial, fault: str) -> None:
    """Start two replica groups. Each has its own torchrun, which restarts its worker."""
    trial.program = [str(HERE / "torchft_ddp.py")]
    env = {"TORCHFT_LIGHTHOUSE": f"http://{trial.endpoint}", "GROUP_TIMEOUT_S": str(HANG_S if fault == "hang" else 60)}
    for name in "01":
        alone = {**C10D, "--nnodes": "1", "--rdzv-endpoint": "127.0.0.1:0"}
        trial.start(name, args=alone, env={**env, "REPLICA": name})
    lighthouse = [
        str(Path(trial.python).with_name("torchft_lighthouse")),
        *("--min_replicas", "1", "--bind", trial.endpoint, "--join_timeout_ms", "3000"),
    ]
    trial.run("lighthouse", lighthouse)
    trial.wait_training(2, START_S)
    wait_until("a step of both replicas", lambda: any(t.more == ("2",) for t in trial.lines("step")), START_S)


def products(pythons: Mapping[str, str]) -> list[Product]:
    """Return all products. ``pythons`` maps names to interpreters; the default is this interpreter."""

    def python(name: str) -> str:
        return pythons.get(name, sys.executable)

    return [
        Product(name="lmres", python=python("lmres"), module="lmres", start=_start_lmres, note="a standby"),
        Product(
            name="c10d",
            python=python("c10d"),
            module="torch.distributed.run",
            start=_start_c10d,
            saves=True,
            start_replacement=_start_c10d_agent,
            note="a lost node is replaced at once",
        ),
        Product(
            name="ft_launcher",
            python=python("ft_launcher"),
            module=FT_LAUNCHER,
            start=_start_ft_launcher,
            note="a spare; sends heartbeats for the hang",
            saves=True,
        ),
        Product(
            name="lm-resiliency",
            python=python("lm-resiliency"),
            module="lm_resiliency",
            start=_start_lm_resiliency,
            note="a standby; no manager program, which its user has to write; no worker config: it needs NCCL",
            saves=True,
        ),
        Product(
            name="torchft",
            python=python("torchft"),
            module="torchft",
            start=_start_torchft,
            note="adapted program; survivors continue with fewer replicas",
            survives=True,
        ),
    ]
