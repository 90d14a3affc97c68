"""The demonstration behind quickstart.sh: a training run loses a worker, then a whole node, and still finishes
with the weights of a run without failures.

It starts three torchrun agents on this host, two active and one standby. Each has its own node id and state folder, as
if it ran on its own host. They train examples/char_lm.py, which contains nothing about lmres. All processes are ended
at the end, also after a failure or Ctrl-C; only the folder with the logs stays.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import sys
import tempfile
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

from lmres.drill.cluster import C10D, Cluster, ClusterError, Node, exit_on_signals, wait_until
from lmres.observer.event_files import read_events
from lmres.observer.events import incidents_of_events
from lmres.rendezvous.phases import PHASES

EXAMPLES = Path(__file__).resolve().parent
LEAST_S = 20
"""The training takes at least this long, so that a fast machine also has time for two failures."""
PAUSE_FILE, WEIGHTS_FILE = "pause", "weights.pt"
TITLES = ("detected", "decided", "stopped", "connected", "started", "restored", "next step", "total")
LOSS = re.compile(r"^step +(\d+) +loss ([\d.]+)$", re.MULTILINE)


class Demo:
    """The demonstration run. ``after``: where the output of the newest workers begins in the log of ``leader``."""

    def __init__(self, cluster: Cluster, *, steps: int, timeout_s: float) -> None:
        self.cluster = cluster
        self.steps = steps
        self.timeout_s = timeout_s
        self.started_s = time.monotonic()
        self.after = 0
        self.pause_file, self.weights_file = cluster.folder / PAUSE_FILE, cluster.folder / WEIGHTS_FILE
        self.leader: Node

    def say(self, text: str, style: str = "") -> None:
        print(f"{time.monotonic() - self.started_s:6.1f} s  {styled(text, style)}", flush=True)

    def progress(self) -> tuple[int, str]:
        """Return the last step that the newest workers have printed (0: none), and a text with its loss."""
        lines = LOSS.findall(self.leader.log[self.after :])
        return (int(lines[-1][0]), f"step {lines[-1][0]}, loss {lines[-1][1]}") if lines else (0, "no step yet")

    def wait_step(self, step: int) -> str:
        """Wait until the workers have printed the step. Returns the text of the last one."""

        def reached() -> str | None:
            has_ended = not self.leader.is_alive
            found, text = self.progress()
            if found < step and has_ended:
                raise ClusterError(f"{self.leader.name} ended before step {step}:\n{self.leader.log[-4000:]}")
            return text if found >= step else None

        return wait_until(f"step {step} in the log of {self.leader.name}", reached, self.timeout_s)

    def wait_warm(self, generation: int, *, step: int) -> str:
        """Wait for this step, and until every agent has warm workers. Returns the text of the last step.

        The agents start them beside the training. A real one lasts long enough for that; this one pauses if it must.
        """
        self.say(f"training until step {step}, and until the warm workers are ready")
        self.wait_step(step)
        if not self.cluster.is_warm(generation):
            self.pause_file.touch()
            self.say("the training pauses meanwhile, or it would end too soon")
            wait_until("warm workers on every agent", partial(self.cluster.is_warm, generation), self.timeout_s)
            self.pause_file.unlink()
            self.wait_step(self.progress()[0] + 1)
        return self.progress()[1]

    def wait_recovered(self, generation: int, killed_s: float, what: str) -> None:
        started = self.leader.wait_event("generation_started", self.timeout_s, generation=generation)
        self.after = len(self.leader.log)
        done = self.leader.wait_event("recovery_completed", self.timeout_s, generation=generation)
        if not done["exact"]:
            raise ClusterError(f"the training has not continued exactly: {done['level']}, {done['reason']}")
        where, lost = f"from step {started['resume_step']}", f"steps made again: {done['steps_lost']}"
        self.say(f"training continues {where}, {done['time'] - killed_s:.1f} s after the kill: {what}; {lost}", "green")


def styled(text: str, style: str) -> str:
    code = {"bold": "1", "red": "31", "green": "32"}.get(style)
    return f"\033[{code}m{text}\033[0m" if code and sys.stdout.isatty() and "NO_COLOR" not in os.environ else text


def short(path: Path) -> str:
    """Return the path relative to the current folder, if it is inside."""
    return str(path.relative_to(Path.cwd())) if path.is_relative_to(Path.cwd()) else str(path)


def demonstrate(demo: Demo) -> None:
    """Run the demonstration step by step. Raises ClusterError if a step fails."""
    cluster = demo.cluster
    print("Three torchrun agents on this host play the role of three hosts. This is the command of the first one:\n")
    options = [shlex.quote(option) for option in cluster.arguments("alpha")]
    torchrun = short(Path(sys.executable).with_name("torchrun"))
    lines = [
        " ".join([torchrun, *options[:3]]),
        " ".join(options[3:6]),
        options[6],
        " ".join(options[7:-2]),
        " ".join(options[-2:]),
    ]
    print("  " + " \\\n      ".join(lines))
    print("\nThe others differ only in node_id and state_dir. On separate hosts, all commands are the same.\n")
    *_, charlie = cluster.form("alpha", "bravo", "charlie")
    demo.say("alpha and bravo train, charlie waits as a standby")

    # Rank 0 prints the progress and is in slot 0. Its worker is killed first; later the other node is killed.
    active = cluster.active(1)
    demo.leader, lost = active[0], active[1]
    line = demo.wait_warm(1, step=demo.steps * 3 // 10)
    pid = demo.leader.worker_pids(1)[0]
    demo.say(f"{line}: killing the training process on {demo.leader.name} (pid {pid})", "bold")
    killed_s = time.time()
    os.kill(pid, signal.SIGKILL)
    demo.wait_recovered(2, killed_s, "new processes on the same nodes")

    line = demo.wait_warm(2, step=demo.steps * 6 // 10)
    demo.say(f"{line}: killing the node {lost.name} (its agent and all processes below it)", "bold")
    killed_s = lost.kill_node()
    demo.wait_recovered(3, killed_s, f"{charlie.name} has taken the place of {lost.name}")

    line = demo.wait_step(demo.steps)
    survivors = (demo.leader, charlie)
    for node in survivors:
        code = node.wait_exit(demo.timeout_s)
        if code != 0:
            raise ClusterError(f"{node.name} ended with {code}, not with 0:\n{node.log[-4000:]}")
    wait_until("the end of all processes of the run", lambda: not cluster.processes(), 10)
    names = " and ".join(node.name for node in survivors)
    demo.say(f"{line}: the training is finished; {names} ended with exit code 0, and no process is left", "green")


def compare_with_plain_torchrun(demo: Demo) -> None:
    """Train once more, without lmres and without failures. Raises ClusterError if the weights are others."""
    demo.say("training once more under plain torchrun, without failures, to compare")
    with tempfile.TemporaryDirectory(prefix="lmres-quickstart-") as folder:
        weights = Path(folder, "weights.pt")
        program = [str(EXAMPLES / "char_lm.py"), f"--steps={demo.steps}", f"--save={weights}"]
        with Cluster(Path(folder), nnodes="1", nproc=2, program=program) as cluster:
            node = cluster.start("plain", args={**C10D, "--local-addr": "127.0.0.1"})
            import torch  # meanwhile, since it takes seconds

            if node.wait_exit(demo.timeout_s) != 0:
                raise ClusterError(f"plain torchrun has failed:\n{node.log[-4000:]}")
        expected, found = torch.load(weights), torch.load(demo.weights_file)
    if differing := [name for name in expected if not torch.equal(expected[name], found[name])]:
        raise ClusterError(f"these weights differ from those of a run without failures: {', '.join(differing)}")
    demo.say("the final weights of both runs are the same, bit for bit", "green")


def show_timeline(cluster: Cluster) -> None:
    """Print both recoveries, with the phases of the slowest node."""
    folders = [node.state_dir for node in cluster.nodes.values()]
    events, _ = read_events(folders)
    incidents = incidents_of_events(events)
    if [incident.failure_class for incident in incidents] != ["process_crash", "node_lost"]:
        raise ClusterError(f"the events should tell of one process_crash and one node_lost, but have: {incidents}")
    kills = ("process killed", "node killed")
    print("\nWhere the time went, in seconds:\n")
    print(f"  {'':14}", *(f"{word:>9}" for word in TITLES))
    for kill, incident in zip(kills, incidents, strict=True):
        slowest: Mapping[str, Any] = max((n.phases for n in incident.phases), key=lambda p: p["total_s"] or 0)
        cells = ("-" if slowest[name] is None else f"{slowest[name]:.2f}" for name in PHASES)
        print(f"  {kill:14}", *(f"{cell:>9}" for cell in cells))
    print("\nWhat the agents found:\n")
    for kill, incident in zip(kills, incidents, strict=True):
        print(f"  {kill + ':':16}{incident.cause}")
    command = [short(Path(sys.executable).with_name("lmres")), "incidents", "--events", *map(str, folders)]
    print(f"\nAll details of both recoveries:\n  {shlex.join(command)}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="quickstart", description=__doc__, allow_abbrev=False)
    parser.add_argument("--steps", type=int, default=200, help="training steps (default 200)")
    parser.add_argument("--timeout-s", type=float, default=120, help="longest wait for anything (default 120)")
    parser.add_argument("--folder", type=Path, help="a new folder for the logs (default: a temporary one)")
    arguments = parser.parse_args()
    steps: int = arguments.steps
    if steps < 20:
        parser.error("--steps: at least 20 are needed, so that there is time for two failures")

    exit_on_signals()
    folder = (arguments.folder or Path(tempfile.mkdtemp(prefix="lmres-quickstart-"))).resolve()
    pace = [f"--steps={steps}", f"--log-every={max(1, steps // 20)}", f"--step-s={round(LEAST_S / steps, 3)}"]
    files = [f"--pause-file={folder / PAUSE_FILE}", f"--save={folder / WEIGHTS_FILE}"]
    program = [short(EXAMPLES / "char_lm.py"), *pace, *files]
    policy = Path(short(EXAMPLES / "policy.yaml"))
    try:
        with Cluster(folder, max_restarts=3, policy=policy, program=program) as cluster:
            demo = Demo(cluster, steps=steps, timeout_s=arguments.timeout_s)
            demonstrate(demo)
            compare_with_plain_torchrun(demo)
            show_timeline(cluster)
    except ClusterError as error:
        print(styled(f"\nquickstart failed: {error}", "red"), file=sys.stderr)
        return 1
    finally:
        print(f"\nLogs and events: {folder}", flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
