"""Metrics of a real run, read by a real Prometheus and sent to a receiver of OpenTelemetry."""

import json
import os
import shutil
import signal
import subprocess
import threading
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.e2e.kit.cluster import cluster, free_port, wait_until
from tests.e2e.kit.metrics import target_of

EXAMPLES = Path(__file__).parents[3] / "examples" / "grafana"


@contextmanager
def prometheus(folder: Path, targets: list[str]) -> Iterator[str]:
    """Run Prometheus with these targets and the alerts. Yields its address."""
    port = free_port()
    scrape = {"job_name": "lmres", "static_configs": [{"targets": targets}]}
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(EXAMPLES / "alerts.yaml")],
        "scrape_configs": [scrape],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = [
        "prometheus",
        f"--config.file={folder}/prometheus.yml",
        f"--storage.tsdb.path={folder}/data",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (folder / "prometheus.log").open("wb") as output, subprocess.Popen(command, stderr=output) as process:
        try:
            yield f"http://127.0.0.1:{port}/api/v1"
        finally:
            process.terminate()


def ask(api: str, path: str, **parameters: str) -> Any:
    """Return the data of an answer, or nothing while Prometheus starts. A query that is wrong raises an error."""
    try:
        with urllib.request.urlopen(f"{api}/{path}?{urllib.parse.urlencode(parameters)}", timeout=10) as answer:
            return json.load(answer)["data"]
    except urllib.error.HTTPError as error:
        if error.code == 503:
            return {}
        raise AssertionError(f"{parameters}: {error.read().decode()}") from error
    except urllib.error.URLError:
        return {}


@contextmanager
def receiver() -> Iterator[tuple[str, set[tuple[str, str]]]]:
    """Receive metrics as an OpenTelemetry collector does. Yields the address, and the pairs of node and metric."""
    from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest

    found: set[tuple[str, str]] = set()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = ExportMetricsServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
            metrics = [m for r in request.resource_metrics for scope in r.scope_metrics for m in scope.metrics]
            for metric in metrics:
                for point in (*metric.sum.data_points, *metric.gauge.data_points):
                    node = next(a.value.string_value for a in point.attributes if a.key == "node_id")
                    found.add((node, metric.name))
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}", found
        server.shutdown()


def queries_of_dashboard(run_id: str) -> list[str]:
    dashboard = json.loads((EXAMPLES / "lmres.json").read_text())
    values = {"$run": run_id, "$__range": "1m", "$__rate_interval": "10s"}
    found = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    for name, value in values.items():
        found = [query.replace(name, value) for query in found]
    return found


@pytest.mark.skipif(shutil.which("prometheus") is None, reason="prometheus is missing: apt-get install prometheus")
def test_the_dashboard_shows_a_recovery(tmp_path: Path) -> None:
    policy = f"""
observe: {{prometheus_port: {free_port()}, log_level: debug}}
checkpoint: {{interval_steps: 1, durable: {{directory: {tmp_path}/files, interval_steps: 5}}}}
"""
    with (
        receiver() as (collector, received),
        cluster(
            tmp_path / "run",
            policy=policy,
            env={"STEPS": "100000", "OTEL_EXPORTER_OTLP_ENDPOINT": collector, "OTEL_METRIC_EXPORT_INTERVAL": "1000"},
        ) as c,
    ):
        nodes = c.form("a", "b", "s")
        targets = [target_of(node) for node in nodes]
        assert len(set(targets)) == 3
        with prometheus(tmp_path, targets) as api:
            wait_until("the first scrapes", lambda: len(ask(api, "query", query="up == 1").get("result", ())) == 3)
            os.kill(nodes[1].worker_pids(1)[0], signal.SIGKILL)
            nodes[0].wait_event("recovery_completed")

            missing = queries_of_dashboard(c.run_id)

            def all_have_data() -> bool:
                for query in list(missing):
                    result = ask(api, "query", query=query)["result"]
                    if result and all(series["value"][1] != "NaN" for series in result):
                        missing.remove(query)
                return not missing

            try:
                wait_until("data for each query of the dashboard", all_have_data, 60)
            except Exception as error:
                raise AssertionError(f"no data: {missing}") from error
            recoveries = 'lmres_recoveries_total{failure_class="process_crash", action="restart"} == 1'

            def have_counted() -> set[str]:
                return {series["metric"]["node_id"] for series in ask(api, "query", query=recoveries)["result"]}

            wait_until("the recovery in the metrics of all nodes", lambda: have_counted() == set("abs"))
            wait_until(
                "healthy rules", lambda: {r["health"] for r in ask(api, "rules")["groups"][0]["rules"]} == {"ok"}
            )
            names = {s["__name__"] for s in ask(api, "series", **{"match[]": '{node_id="a"}'}) if "severity" not in s}
        wait_until("the same metrics at the collector", lambda: {("a", name) for name in names} <= received)
        for node in nodes:
            node.signal(signal.SIGTERM)
        assert [node.wait_exit() for node in nodes[:2]] == [143, 143]
