"""The end of an agent, with its real workers and guardian but without a store."""

import threading
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from lmres.policy.schema import Policy
from lmres.rendezvous.agent.connect import StoreConnection
from lmres.rendezvous.agent.control.components import Components
from lmres.rendezvous.agent.control.loop import ControlLoop
from lmres.rendezvous.agent.driver import StoreWatch
from lmres.rendezvous.agent.lifecycle import Lifecycle
from lmres.rendezvous.agent.site.check import SiteCheck
from lmres.rendezvous.options import AgentOptions, parse_options
from lmres.rendezvous.torch_agent import WorkerSpec
from tests.contract.rendezvous.workers_kit import PYTHON
from tests.support.waiting import until

# After SIGTERM, needs twice the lease of the test to end.
SLOW_TO_END = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(time.sleep(2)))
open(sys.argv[1], 'w').close()
time.sleep(600)
"""


def test_workers_keep_a_grace_period_that_is_longer_than_the_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    beat, workers = replace(Policy().heartbeat, interval_s=0.1, timeout_s=1.0), Policy().workers
    policy = replace(Policy(), heartbeat=beat, workers=replace(workers, stop_grace_s=30.0))
    monkeypatch.setattr(AgentOptions, "effective_policy", lambda *_: policy)
    monkeypatch.setattr(ControlLoop, "_run", lambda *_: None)
    monkeypatch.setattr(StoreWatch, "run", lambda _: None)
    options = parse_options(
        endpoint="127.0.0.1:29400", run_id="r", min_nodes=1, max_nodes=1, local_addr=None, config={}
    )
    connection = StoreConnection(Mock(), "127.0.0.1", "i")
    torchs = WorkerSpec(local_world_size=1, role="default", event_handler="null", launch=None)
    site = SiteCheck(options, connection, node_id="n", state_dir=tmp_path, directory=None, wake=lambda: None)
    more = {"site": site, "state_dir": tmp_path, "events": Mock(), "worker_spec": torchs, "launch": Mock()}
    loop = ControlLoop(partial(Components, options, None, Lifecycle(30.0), connection, **more))
    loop.start(lambda *_: None)
    try:
        loop.workers.begin_generation(1, 1, {})
        command = [*PYTHON, SLOW_TO_END, str(tmp_path / "up")]
        worker = loop.workers.monitor.launch(command, {"RANK": "0"}, local_rank=0)
        until((tmp_path / "up").exists, "the worker handles SIGTERM")
    finally:
        loop.close("stopped")
    assert worker.wait(0) == 0
    until(lambda: all(thread.name != "lmres-pulse" for thread in threading.enumerate()), "the pulse has ended")
