"""``lmres bench``: start a temporary run, kill a worker and then a node, and time the recoveries.

By default, the command starts three local agents (two active and one standby) with a tiny training program. With
``--rdzv-endpoint`` it starts a single agent, and the user runs the same command on the other hosts. Each host prints
the phase durations from its agents' ``recovery_completed`` events. All processes that the benchmark started are killed
at the end, even after an error.
"""

import argparse
import re
import tempfile
import time
from pathlib import Path

from lmres.cli.command import create_folder, input_path, positive_duration
from lmres.cli.output import CommandOutput
from lmres.cli.text import format_seconds, format_table, output_width, wrap
from lmres.drill.bench import FAULTS, SETTLE_S, RecoveryBenchmark, TimedRecovery
from lmres.drill.cluster import Cluster, exit_on_signals
from lmres.errors import ConfigError
from lmres.policy.load import load_policy
from lmres.policy.messages import format_value
from lmres.rendezvous.options import parse_endpoint
from lmres.rendezvous.phases import PHASES


def configure(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--policy", metavar="FILE", type=input_path, help="policy file (default: the default policy)")
    parser.add_argument(
        "--faults",
        nargs="+",
        metavar="FAULT",
        default=list(FAULTS),
        choices=FAULTS,
        help="what to kill: worker, node, or both in this order (default)",
    )
    parser.add_argument(
        "--timeout",
        metavar="SECONDS",
        default=180.0,
        type=positive_duration(3600, "seconds"),
        help="time limit for the whole benchmark (default: 180)",
    )
    parser.add_argument("--keep", metavar="FOLDER", help="keep logs and events in this new folder")

    multi_host = parser.add_argument_group("on several hosts (run the command on each host)")
    multi_host.add_argument(
        "--rdzv-endpoint", metavar="HOST:PORT", help="start one agent on this host, and join the run at this endpoint"
    )
    multi_host.add_argument(
        "--rdzv-id", metavar="RUN", default="lmres-bench", help="id of the temporary run, the same on all hosts"
    )
    multi_host.add_argument("--node-id", metavar="NODE", help="id of this node (default: derived from the host name)")
    multi_host.add_argument("--nnodes", metavar="MIN:MAX", help="number of hosts, the same on all hosts (default: 2:3)")


def validate_arguments(arguments: argparse.Namespace) -> None:
    """Validate the arguments and fill in the default of ``--nnodes``. Raises ``ConfigError`` for invalid values."""
    load_policy(arguments.policy)
    if arguments.rdzv_endpoint is not None:
        parse_endpoint(arguments.rdzv_endpoint, max_nodes=2)
    else:
        for option, value in (("--nnodes", arguments.nnodes), ("--node-id", arguments.node_id)):
            if value is not None:
                raise ConfigError(f"{option}: works only with several hosts; also pass --rdzv-endpoint")

    arguments.nnodes = arguments.nnodes or "2:3"
    node_range = re.fullmatch(r"(?P<min>[0-9]+):(?P<max>[0-9]+)", arguments.nnodes)
    if node_range is None or not 2 <= int(node_range["min"]) < int(node_range["max"]):
        allowed = "MIN:MAX with MIN at least 2 and less than MAX"
        raise ConfigError(f"--nnodes: found {format_value(arguments.nnodes)}; allowed: {allowed}")


def render(results: dict[str, TimedRecovery], *, width: int) -> str:
    """Format the recovery times as a table with one row per fault and agent."""
    rows = []
    for fault, result in results.items():
        for agent in result["agents"]:
            durations = [format_seconds(agent[phase]) for phase in PHASES]
            rows.append([f"{fault} killed", str(agent["slot"]), *durations])

    lines: list[str] = []
    if rows:
        phase_labels = [phase.removesuffix("_s").replace("_", " ") for phase in PHASES]
        header = ["fault", "slot", *phase_labels]
        lines += format_table([header, *rows], width=width)

    for fault, result in results.items():
        if result["step_s"] is not None:
            lines.append(f"{fault} killed: {result['step_s']:.2f} s to the next step")
        elif result["planted_here"]:
            lines.append(f"{fault} killed here: see the output of the other hosts for the recovery time")

    if not lines:
        return "no recovery was measured on this host"
    return "\n".join(lines)


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    validate_arguments(arguments)
    faults = [fault for fault in FAULTS if fault in arguments.faults]
    if not output.json:
        targets = " and a ".join(faults)
        message = f"starting a temporary run, then killing a {targets}; this takes about a minute"
        print("\n".join(wrap(message, width=output_width())), flush=True)

    exit_on_signals()
    deadline_s = time.monotonic() + arguments.timeout
    with tempfile.TemporaryDirectory(prefix="lmres-bench-", ignore_cleanup_errors=True) as temporary_folder:
        if arguments.keep is None:
            folder = Path(temporary_folder)
        else:
            folder = create_folder("--keep", arguments.keep)
        results = _measure_recoveries(arguments, faults, folder, deadline_s)

    output.emit({"nnodes": arguments.nnodes, "faults": results}, render(results, width=output_width()))
    return 0


def _measure_recoveries(
    arguments: argparse.Namespace, faults: list[str], folder: Path, deadline_s: float
) -> dict[str, TimedRecovery]:
    """Start this host's agents, inject the faults, and time each recovery.

    Args:
        arguments: The validated command-line arguments.
        faults: The faults to inject, in order.
        folder: The directory for logs and events.
        deadline_s: The monotonic time by which the benchmark must finish.

    Returns:
        The measurements by fault. Later faults are missing if no local agent survived to observe them.
    """
    is_multi_host = arguments.rdzv_endpoint is not None
    policy: str | Path = "schema_version: 1\n"
    if arguments.policy is not None:
        policy = Path(arguments.policy).absolute()

    results: dict[str, TimedRecovery] = {}
    with Cluster(folder, nnodes=arguments.nnodes, endpoint=arguments.rdzv_endpoint or "", policy=policy) as cluster:
        if is_multi_host:
            cluster.run_id = arguments.rdzv_id
            cluster.start("agent", conf={"node_id": arguments.node_id})
        else:
            cluster.form("a", "b", "c")

        bench = RecoveryBenchmark(cluster, deadline_s)
        for generation, fault in enumerate(faults, 1):
            results[fault] = bench.measure(fault, generation)
            if not cluster.living():
                return results

        if is_multi_host:
            time.sleep(SETTLE_S)  # Give the other hosts time to read the events of the last recovery.
        bench.stop(len(faults) + 1)
    return results
