"""Warm workers under torchrun itself: streams, modules, exit codes, and nothing left behind."""

import os
import signal
from pathlib import Path

import pytest

from tests.e2e.kit import cluster as e2e

PROGRAM = """
import sys
start = "WARM" if "torch._dynamo" in sys.modules else "COLD"
print(f"{start} {sys.argv[1:]} {__name__}\\n", end="", flush=True)  # at once, or torch's tee may split it
import os, time
import torch
def main():
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(3):
        model(torch.ones(1, 2)).sum().backward()
        if step == 2:
            last_step(os.environ["LMRES_GENERATION"], os.environ["RANK"])
        optimizer.step()
def last_step(generation, rank):
    print(f"generation {generation} rank {rank}", file=sys.stderr, flush=True)
    if generation == "1":
        while not os.path.exists(os.environ["GO"]):
            time.sleep(0.01)
        if rank == "1":
            os._exit(7)
        time.sleep(600)
    if rank == "0" and "fail" in sys.argv:
        raise ValueError("planted in generation 2")
if __name__ == "__main__":
    main()
"""


def agent(folder: Path, args: dict[str, str], program: list[str]) -> e2e.Cluster:
    program_folder = folder / "program"
    program_folder.mkdir()
    (program_folder / "prog.py").write_text(PROGRAM)
    env = {"GO": str(folder / "go"), "PYTHONPATH": str(program_folder)}
    made = e2e.Cluster(
        preload=False,
        folder=folder / "run",
        nnodes="1:1",
        nproc=2,
        env=env,
        program=program,
        policy="observe: {log_level: debug}\n",
    )
    made.start("a", args=args)
    return made


def restart_warm(made: e2e.Cluster, folder: Path) -> None:
    node = made.nodes["a"]
    node.wait_event("generation_started", generation=1)
    node.wait_event("warm_workers_ready", generation=1, workers=2)
    (folder / "go").touch()


@pytest.mark.parametrize("how", ["redirects", "tee", "one rank"])
def test_streams_and_programs(tmp_path: Path, how: str) -> None:
    logs = tmp_path / "logs"
    args = {
        "redirects": {"--redirects": "3", "--log-dir": str(logs)},
        "tee": {"--tee": "3", "--log-dir": str(logs)},
        "one rank": {"--local-ranks-filter": "0"},
    }.get(how, {})
    program = [str(tmp_path / "program" / "prog.py"), "x"]
    made = agent(tmp_path, args, program)
    try:
        restart_warm(made, tmp_path)
        node = made.nodes["a"]
        assert node.wait_exit() == 0, node.log
        text = node.log
        out = "WARM ['x'] __main__\n"
        if how in ("redirects", "tee"):
            files = sorted(logs.glob("*/attempt_1/*/stdout.log"))
            assert [file.read_text() for file in files] == [out, out]
            errors = sorted(logs.glob("*/attempt_1/*/stderr.log"))
            assert [file.read_text() for file in errors] == [f"generation 2 rank {rank}\n" for rank in (0, 1)]
        if how == "tee":
            assert all(f"[default{rank}]:{out}" in text for rank in (0, 1))
        elif how == "redirects":
            assert "WARM" not in text
        else:
            assert text.count(out) == (1 if how == "one rank" else 2)
            assert "generation 2 rank 0" in text
        made.assert_nothing_left()
    finally:
        made.close()


def test_a_warm_worker_fails_as_a_cold_one(tmp_path: Path) -> None:
    made = agent(tmp_path, {"--max-restarts": "1"}, [str(tmp_path / "program" / "prog.py"), "fail"])
    try:
        restart_warm(made, tmp_path)
        node = made.nodes["a"]
        assert node.wait_exit() == 1
        assert "WARM" in node.log
        assert "ValueError: planted in generation 2" in node.log
        made.assert_nothing_left()
    finally:
        made.close()


STANDBYS_PROGRAM = """
import sys
print("WARM" if {"torch._dynamo", "sqlite3"} <= sys.modules.keys() else "COLD", flush=True)
import os, sqlite3, time
import torch
end = os.path.join(os.path.dirname(os.path.abspath(__file__)), "end")
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
while not os.path.exists(end):
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    time.sleep(0.05)
"""


def test_a_standby_that_takes_over_has_what_the_program_imports(tmp_path: Path) -> None:
    """It has run nothing itself: the agents that train tell it."""
    program = tmp_path / "prog.py"
    program.write_text(STANDBYS_PROGRAM)
    made = e2e.Cluster(
        preload=False,
        folder=tmp_path / "run",
        nnodes="1:2",
        program=[str(program)],
        policy="observe: {log_level: debug}\n",
    )
    try:
        made.form("a", "s")
        standby = made.nodes["s"]

        def is_warm() -> bool:
            return "has imported" in standby.log.partition("the running program imports")[2]

        e2e.wait_until("the standby has learned", is_warm, 120)
        made.nodes["a"].kill_node()
        standby.wait_event("training_resumed", generation=2)
        (tmp_path / "end").touch()
        assert standby.wait_exit() == 0, standby.log
        assert "WARM" in standby.log and "COLD" not in standby.log, standby.log
        made.assert_nothing_left(within_s=15)
    finally:
        made.close()


SLOW_SETUP = """
import os, sys, time
print("preloaded:", *sorted(sys.modules.keys() & {"plain", "threaded", "torch"}), flush=True)
import plain, threaded, torch
while not os.path.exists(os.path.join(os.path.dirname(os.path.abspath(__file__)), "go")):
    time.sleep(0.05)
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
while True:
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    time.sleep(0.05)
"""
LEAVES_MARK = "import os, threading, time; open(f'{__file__}.{os.getppid()}', 'w').close()\n"


def test_a_standby_imports_during_the_setup_and_a_later_one_takes_over_the_findings(tmp_path: Path) -> None:
    site = tmp_path / "site"
    (site / "packages-1.dist-info").mkdir(parents=True)
    (site / "plain.py").write_text(LEAVES_MARK)
    (site / "threaded.py").write_text(
        f"{LEAVES_MARK}threading.Thread(target=time.sleep, args=(900,), daemon=True).start()"
    )
    program = tmp_path / "prog.py"
    program.write_text(SLOW_SETUP)

    def has_imported(node: e2e.Node, module: str) -> bool:
        return (site / f"{module}.py.{node.process.pid}").exists()

    settings = {"nnodes": "1:3", "program": [str(program)], "env": {"PYTHONPATH": str(site)}}
    with e2e.Cluster(folder=tmp_path / "run", is_forked=False, **settings) as made:
        first, standby = made.form("a", "s")
        e2e.wait_until("the standby follows the setup", lambda: has_imported(standby, "threaded"))
        (tmp_path / "go").touch()
        e2e.wait_until("warm workers", lambda: made.is_warm(1))
        standby.kill_node()
        late = made.start("t")
        late.wait_event("warm_workers_ready")
        assert has_imported(late, "plain") and not has_imported(late, "threaded")
        first.kill_node()
        late.wait_event("training_resumed")
        assert "preloaded: plain torch\n" in late.log


SETS_VARIABLE = """
import os, sys, time
starts = ["warm" if "torch" in sys.modules else "cold"]
os.environ["MKL_NUM_THREADS"] = "1" if int(os.environ["LMRES_GENERATION"]) < 3 else "2"
import torch
print(f"{starts.pop()} with {torch.get_num_threads()}", flush=True)
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
while True:
    model(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    time.sleep(0.05)
"""


def test_a_standby_is_given_the_variables_of_the_program_as_long_as_they_stay(tmp_path: Path) -> None:
    program = tmp_path / "prog.py"
    program.write_text(SETS_VARIABLE)
    with e2e.Cluster(preload=False, is_forked=False, folder=tmp_path, nnodes="1:2", program=[str(program)]) as made:
        first, standby = made.form("a", "s")
        first.wait_event("checkpoint_captured")
        e2e.wait_until("warm workers", lambda: made.is_warm(1))
        first.kill_node()
        assert standby.wait_event("recovery_completed", generation=2)["exact"]
        assert "warm with 1" in standby.log
        os.kill(standby.worker_pids(2)[0], signal.SIGKILL)
        assert standby.wait_event("recovery_completed", 60, generation=3)["exact"]
        assert "cold with" in standby.log and "MKL_NUM_THREADS" in standby.log
        assert not standby.events("fault_detected", generation=3)
