"""``lmres bench``: start a throw-away run, kill a worker and then a node, and time the recoveries.

On one host it starts three agents (two active, one standby) with a tiny program. With ``--rdzv-endpoint`` it starts one
agent, and the same command must be started on the other hosts. Each host prints the phases of its own agents, as in
``recovery_completed``. All processes are killed at the end, also after an error.
"""

import argparse
import re
import tempfile
import time
from pathlib import Path

from lmres.cli.command import CommandOutput, file_to_read, new_folder, up_to
from lmres.cli.text import columns, seconds, table, wrap
from lmres.drill.bench import FAULTS, QUIET_S, Bench, TimedRecovery
from lmres.drill.cluster import Cluster, exit_on_signals
from lmres.errors import ConfigError
from lmres.policy.load import load_policy
from lmres.policy.messages import shown
from lmres.rendezvous.options import parse_endpoint
from lmres.rendezvous.phases import PHASES

HELP = "kill a worker and a node of a throw-away run, and time the recoveries"


def configure(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    limit = up_to(3600, "seconds")
    add("--policy", metavar="FILE", type=file_to_read, help="policy of the run (default: all defaults)")
    text = "worker, node, or both (default), in this order"
    add("--faults", nargs="+", metavar="FAULT", default=list(FAULTS), choices=FAULTS, help=text)
    add("--timeout", metavar="SECONDS", default=180.0, type=limit, help="limit for the whole benchmark (default: 180)")
    add("--keep", metavar="FOLDER", help="keep logs and events in this new folder")
    add = parser.add_argument_group("on several hosts (give the same values on each)").add_argument
    add("--rdzv-endpoint", metavar="HOST:PORT", help="start one agent here, for a run with this endpoint")
    add("--rdzv-id", metavar="RUN", default="lmres-bench", help="id of the throw-away run")
    add("--node-id", metavar="NODE", help="name of this agent (default: from the host name)")
    add("--nnodes", metavar="MIN:MAX", help="number of hosts (default: 2:3)")


def check(arguments: argparse.Namespace) -> None:
    """Check the arguments, and give those that are missing their defaults. Raises ConfigError."""
    load_policy(arguments.policy)
    if arguments.rdzv_endpoint is not None:
        parse_endpoint(arguments.rdzv_endpoint, max_nodes=2)
    else:
        for option, value in (("--nnodes", arguments.nnodes), ("--node-id", arguments.node_id)):
            if value is not None:
                raise ConfigError(f"{option}: works only with several hosts; give --rdzv-endpoint too")
    arguments.nnodes = arguments.nnodes or "2:3"
    nodes = re.fullmatch(r"([0-9]+):([0-9]+)", arguments.nnodes)
    if nodes is None or not 2 <= int(nodes[1]) < int(nodes[2]):
        allowed = "MIN:MAX with MIN at least 2 and less than MAX"
        raise ConfigError(f"--nnodes: found {shown(arguments.nnodes)}; allowed: {allowed}")


def render(results: dict[str, TimedRecovery], *, width: int) -> str:
    """Format a table with a row for each fault and agent."""
    rows = [["fault", "slot", *(p.removesuffix("_s").replace("_", " ") for p in PHASES)]]
    for fault, result in results.items():
        rows += [[f"{fault} killed", str(a["slot"]), *(seconds(a[p]) for p in PHASES)] for a in result["agents"]]
    lines = table(rows, width=width) if len(rows) > 1 else []
    for fault, result in results.items():
        if result["step_s"] is not None:
            lines.append(f"{fault} killed: {result['step_s']:.2f} s to the next step")
        elif result["planted_here"]:
            lines.append(f"{fault} killed here: the other hosts print the recovery")
    return "\n".join(lines or ["no recovery was measured on this host"])


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    check(arguments)
    faults = [fault for fault in FAULTS if fault in arguments.faults]
    if not output.json:
        victims = " and a ".join(faults)
        words = f"starting a throw-away run, then killing a {victims} of it; this takes about a minute"
        print("\n".join(wrap(words, width=columns())), flush=True)
    exit_on_signals()
    end_s = time.monotonic() + arguments.timeout
    joins = arguments.rdzv_endpoint is not None
    results: dict[str, TimedRecovery] = {}
    policy = "schema_version: 1\n" if arguments.policy is None else Path(arguments.policy).absolute()
    with tempfile.TemporaryDirectory(prefix="lmres-bench-", ignore_cleanup_errors=True) as temporary:
        folder = Path(temporary) if arguments.keep is None else new_folder("--keep", arguments.keep)
        with Cluster(folder, nnodes=arguments.nnodes, endpoint=arguments.rdzv_endpoint or "", policy=policy) as cluster:
            if joins:
                cluster.run_id = arguments.rdzv_id
                cluster.start("agent", conf={"node_id": arguments.node_id})
            else:
                cluster.form("a", "b", "c")
            bench = Bench(cluster, end_s)
            for generation, fault in enumerate(faults, 1):
                results[fault] = bench.measure(fault, generation)
                if not cluster.living():
                    break
            else:
                time.sleep(QUIET_S if joins else 0)  # the other hosts may still read the events of the last recovery
                bench.stop(len(faults) + 1)
    output.emit({"nnodes": arguments.nnodes, "faults": results}, render(results, width=columns()))
    return 0
