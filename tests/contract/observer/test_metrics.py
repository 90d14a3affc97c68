"""What an agent offers to Prometheus, without an agent; and the alerts, judged by Prometheus' own tool."""

import logging
import shutil
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from lmres.drill.cluster import free_port, wait_until
from lmres.observer.exporter import AgentMetrics, listen_for_prometheus
from lmres.system.listen import ANY_PORT, PortRange

ALERTS = Path(__file__).parents[3] / "examples" / "grafana" / "alerts.yaml"
LINE = "metrics for Prometheus: "

Start = Callable[..., tuple[AgentMetrics, str]]


@pytest.fixture
def start(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Start the metrics of an agent, and return them with what they log first."""
    monkeypatch.setattr(logging.getLogger("lmres"), "propagate", True)
    caplog.set_level(logging.DEBUG, "lmres")

    def logged() -> list[str]:
        """Return the lines of the metrics. Threads of earlier tests may still log, too."""
        return [record.getMessage() for record in caplog.records if record.module == "exporter"]

    with ExitStack() as started:

        def begin(port: int, ports: PortRange = ANY_PORT) -> tuple[AgentMetrics, str]:
            caplog.clear()
            metrics = AgentMetrics(run_id='run "1"', node_id="a", port=port, address="127.0.0.1", ports=ports)
            started.callback(metrics.close)
            return metrics, wait_until("a line in the log", logged)[0]

        yield begin


def promtool(*arguments: str, given: str = "") -> str:
    program = shutil.which("promtool")
    if program is None:
        pytest.skip("promtool is missing: apt-get install prometheus")
    done = subprocess.run([program, *arguments], input=given, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def read(url: str) -> str:
    with urllib.request.urlopen(url, timeout=10) as answer:
        return str(answer.read().decode())


def test_agents_on_one_host_share_the_ports(start: Start) -> None:
    port, other = free_port(), free_port()
    _, first = start(port)
    assert first == f"{LINE}http://127.0.0.1:{port}/metrics"
    _, second = start(port)
    assert f"({port} is taken)" in second and f":{port}/" not in second
    assert f":{other}/" in start(port, (other, other))[1], "the site opens only this one"
    assert "no port" in start(port, (port, port))[1]
    for line in (first, second):
        text = read(line.removeprefix(LINE).split()[0])
        assert 'lmres_role{node_id="a",role="joining",run_id="run \\"1\\""} 1.0' in text


@pytest.mark.parametrize(("address", "place"), [("127.0.0.1", "127.0.0.1"), ("10.0.0.7", "0.0.0.0"), ("fd00::7", "::")])
def test_only_a_run_on_one_host_hides_its_metrics(address: str, place: str) -> None:
    with listen_for_prometheus(address, free_port(), ANY_PORT) as listener:
        assert listener.getsockname()[0] == place


def test_a_silent_client_does_not_stay(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only one client is served at a time, so that many can not harm the agent."""
    monkeypatch.setattr("lmres.observer.exporter.CLIENT_TIMEOUT_S", 0.1)
    port = free_port()
    url = start(port)[1].removeprefix(LINE)
    with socket.create_connection(("127.0.0.1", port)):
        assert "lmres_role" in read(url)


def test_a_failure_ends_only_the_metrics(start: Start, caplog: pytest.LogCaptureFixture) -> None:
    port = free_port()
    metrics, _ = start(port)
    metrics.add_event({"event": "quorum_changed"})  # without its fields
    wait_until("the port is free again", lambda: socket.socket().connect_ex(("127.0.0.1", port)) != 0)
    assert "training continues" in caplog.text
    metrics.add_event({"event": "quorum_changed"})


def test_without_the_library_there_is_one_line(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    assert "pip install prometheus-client" in start(free_port())[1]


def test_the_names_follow_the_conventions(start: Start) -> None:
    text = read(start(free_port())[1].removeprefix(LINE))
    assert promtool("check", "metrics", given=text).strip() == ""


def test_the_alerts_fire_when_they_should() -> None:
    assert "SUCCESS" in promtool("check", "rules", str(ALERTS))
    assert "SUCCESS" in promtool("test", "rules", str(Path(__file__).with_name("alerts_test.yaml")))
