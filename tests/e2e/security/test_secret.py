"""A run with ``secret_file``: agents, vaults and commands that know the secret work together, and no others. They use
the ports that the site has opened."""

import contextlib
import os
import signal
from pathlib import Path

import psutil

from lmres.cli.main import main
from lmres.errors import ExitCode
from lmres.observer.client import Observer, RunAddress
from tests.e2e.kit.cluster import cluster, wait_until


def test_only_those_who_know_the_secret_take_part(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    assert main(["secret", str(secret)]) == 0
    first = 20_000 + os.getpid() % 500 * 20  # below the ports that the kernel gives to any connection
    ports = range(first, first + 20)
    conf = {"secret_file": str(secret), "ports": f"{ports[0]}-{ports[-1]}"}
    with cluster(tmp_path / "run", nnodes="2:3", env={"STEPS": "3000"}) as run:
        nodes = [run.start(name, conf=conf) for name in ("a", "b")]
        for node in nodes:
            node.wait_event("training_resumed", generation=1)
        for process in run.processes():
            with contextlib.suppress(psutil.NoSuchProcess):  # short helpers among them
                words = process.cmdline()
                if "torch.distributed.run" in words or "gemini.vault.main" in str(words):
                    used = {c.laddr.port for c in process.net_connections("tcp") if c.status == psutil.CONN_LISTEN}
                    assert used <= set(ports), f"{words} listens on {used}"
        assert run.start("stranger").wait_exit() == ExitCode.BAD_CONFIGURATION
        assert "secret_file" in run.nodes["stranger"].log
        with Observer(RunAddress(run.endpoint, run.run_id, {"secret_file": str(secret)})) as observer:

            def is_copied() -> bool:
                states = [node.state for node in observer.status().nodes]
                return all(state is not None and state.copies == 2 for state in states)

            wait_until("copies of all states", is_copied)
        os.kill(nodes[1].worker_pids(1)[0], signal.SIGKILL)
        for node in nodes:
            node.wait_event("training_resumed", generation=2)
        where = ["--rdzv-endpoint", run.endpoint, "--rdzv-id", run.run_id]
        assert main(["stop", *where]) == ExitCode.NO_SUCH_RUN
        assert main(["stop", "--wait", "--rdzv-conf", f"secret_file={secret}", *where]) == 0
