"""Serve the metrics of an agent to Prometheus, and send them to OpenTelemetry.

The agent hands over its events and rounds. A thread of its own computes the values from them, and other threads answer
requests. So neither a slow client nor a missing collector delays the agent, and a failure here ends only the metrics.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import queue
import socket
import threading
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from lmres import __version__
from lmres.observer.events import EventFields
from lmres.observer.metrics import COMMON_LABELS, METRICS, Metric, MetricsAggregator, MetricValues
from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.store.address import join_host_port
from lmres.system.addresses import is_loopback
from lmres.system.listen import ANY_PORT, PortRange, listen_on

if TYPE_CHECKING:  # they are optional, or slow to import
    from http.server import HTTPServer

    from opentelemetry.sdk.metrics import MeterProvider
    from prometheus_client import Metric as MetricFamily

log = logging.getLogger("lmres")

MAX_QUEUED = 10_000
CLOSE_TIMEOUT_S = 2.0
CLIENT_TIMEOUT_S = 5.0
"""How long to wait for a client that sends or reads nothing."""
MAX_FALLBACK_PORTS = 32
"""How many ports after the one of the policy are tried, for further agents on this host."""


class AgentMetrics:
    """The metrics of one agent. ``add_event`` and ``add_cycle`` may be called from any thread, take microseconds and
    never raise."""

    def __init__(self, *, run_id: str, node_id: str, port: int, address: str, ports: PortRange) -> None:
        """``port``: for Prometheus, 0 for none. ``address``: this host's own. ``ports``: those that the site opens."""
        self._labels = dict(zip(COMMON_LABELS, (run_id, node_id), strict=True))
        self._port = port
        self._address = address
        self._ports = ports
        self._aggregator = MetricsAggregator()
        self._lock = threading.Lock()  # never held while anything is sent
        self._queue: queue.Queue[Callable[[], None] | None] = queue.Queue(MAX_QUEUED)
        self._server: HTTPServer | None = None
        self._provider: MeterProvider | None = None
        self._stopped = threading.Event()
        try:
            threading.Thread(target=self._run, name="lmres-metrics", daemon=True).start()
        except RuntimeError as error:  # no more threads
            log.warning("failed to start the metrics thread: %s; training continues without metrics", error)
            self._stopped.set()

    def add_event(self, event: EventFields) -> None:
        self._enqueue(partial(self._aggregator.add_event, event))

    def add_cycle(self, outcome: CycleOutcome, inputs: CycleInputs, slot: int | None) -> None:
        self._enqueue(partial(self._aggregator.add_round, outcome, inputs, slot))

    def close(self) -> None:
        """Send the last values and end. Takes a limited time."""
        self._enqueue(None)
        self._stopped.wait(CLOSE_TIMEOUT_S)

    def values(self) -> MetricValues:
        with self._lock:
            return self._aggregator.values(now_ms())

    def _enqueue(self, update: Callable[[], None] | None) -> None:
        if not self._stopped.is_set():
            with contextlib.suppress(queue.Full):  # the metrics then lack something; the agent does not wait
                self._queue.put_nowait(update)

    def _run(self) -> None:
        for start_exporter in (self._start_prometheus, self._start_otlp):
            try:
                start_exporter()
            except Exception:  # one of the two may still work
                log.warning("failed to start a metrics exporter; training continues without it", exc_info=True)

        try:
            while self._server or self._provider:
                update = self._queue.get()
                if update is None:
                    break
                with self._lock:
                    update()
        except Exception:
            log.warning("failed to update the metrics; training continues without metrics on this node", exc_info=True)

        if self._provider is not None:
            self._provider.shutdown(CLOSE_TIMEOUT_S * 1000)
        self._stopped.set()
        if self._server is not None:
            self._server.shutdown()
            self._server.server_close()

    def _start_prometheus(self) -> None:
        """Answer requests for ``/metrics`` in another thread, one after the other."""
        if not self._port:
            return
        from http.server import HTTPServer

        try:
            from prometheus_client import CollectorRegistry, MetricsHandler
        except ImportError:
            log.warning(
                "observe.prometheus_port: cannot serve metrics, because prometheus-client is not installed. "
                "To install it, run: pip install prometheus-client"
            )
            return

        try:
            listener = listen_for_prometheus(self._address, self._port, self._ports)
        except OSError as error:
            log.warning("observe.prometheus_port: cannot serve metrics, because no port is available: %s", error)
            return

        class ScrapeHandler(MetricsHandler):
            timeout = CLIENT_TIMEOUT_S

        class ScrapeServer(HTTPServer):
            """It has one thread, so that many clients can not use up the memory of the agent."""

            def handle_error(self, request: object, client: object) -> None:
                log.debug("failed to serve a metrics request from %s", client, exc_info=True)

        ScrapeHandler.registry = CollectorRegistry()
        ScrapeHandler.registry.register(self)
        host, port = listener.getsockname()[:2]
        self._server = ScrapeServer((host, port), ScrapeHandler, bind_and_activate=False)
        self._server.socket.close()
        self._server.socket = listener
        threading.Thread(target=self._server.serve_forever, name="lmres-prometheus", daemon=True).start()

        endpoint = join_host_port(self._address, port)
        if port == self._port:
            log.debug("metrics for Prometheus: http://%s/metrics", endpoint)
        else:
            log.info("metrics for Prometheus: http://%s/metrics (%s is taken)", endpoint, self._port)

    def collect(self) -> Iterator[MetricFamily]:
        """Return the metrics as the library of Prometheus wants them."""
        from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

        values = self.values()
        common_labels = tuple(self._labels.values())
        for metric in METRICS:
            family_class = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
            family = family_class(metric.name, metric.help, labels=(*COMMON_LABELS, *metric.labels))
            for labels, value in values.get(metric.name, {}).items():
                family.add_metric((*common_labels, *labels), value)
            if family.samples:
                yield family

    def _start_otlp(self) -> None:
        """Send the metrics from time to time, in a thread of the library. Its variables say where and how often."""
        is_disabled = os.environ.get("OTEL_SDK_DISABLED", "").lower() == "true"
        if is_disabled or os.environ.get("OTEL_METRICS_EXPORTER") == "none" or not _otlp_setting("ENDPOINT"):
            return

        protocol = _otlp_setting("PROTOCOL") or "http/protobuf"
        package = "grpc" if protocol == "grpc" else "http"
        try:
            from opentelemetry.metrics import Observation
            from opentelemetry.sdk.metrics import MeterProvider
            from opentelemetry.sdk.metrics.export import PeriodicExportingMetricReader

            exporter = resolve_name(f"opentelemetry.exporter.otlp.proto.{package}.metric_exporter:OTLPMetricExporter")
        except ImportError as error:
            log.info("cannot send metrics to the OTLP endpoint, because a package is not installed: %s", error)
            return

        logging.getLogger("opentelemetry").setLevel(logging.ERROR)  # else each try to reach a lost collector is logged
        self._provider = MeterProvider([PeriodicExportingMetricReader(exporter())], shutdown_on_exit=False)
        meter = self._provider.get_meter("lmres", __version__)

        def observe(metric: Metric, _options: object) -> Iterable[Observation]:
            for labels, value in self.values().get(metric.name, {}).items():
                metric_labels = dict(zip(metric.labels, labels, strict=True))
                yield Observation(value, {**self._labels, **metric_labels})

        for metric in METRICS:
            if metric.kind == "counter":
                meter.create_observable_counter(metric.name, [partial(observe, metric)], description=metric.help)
            else:
                meter.create_observable_gauge(metric.name, [partial(observe, metric)], description=metric.help)
        log.debug("sending metrics to the OTLP endpoint")


def _otlp_setting(name: str) -> str:
    """Return a setting of the exporter. The one for metrics wins over the general one."""
    return os.environ.get(f"OTEL_EXPORTER_OTLP_METRICS_{name}") or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}", "")


def listen_for_prometheus(address: str, port: int, ports: PortRange) -> socket.socket:
    """Listen on this port. If another agent has it, take the first free one of the site's ports, or else of the next
    ones. Raises OSError.

    Prometheus may use another network than the training, so the port is open on all addresses. A run that uses only the
    loopback address stays there.
    """
    if ports == ANY_PORT:
        first = port + 1
        last = min(65535, port + MAX_FALLBACK_PORTS)
    else:
        first, last = ports

    if is_loopback(address):
        bind_address = address
    elif ":" in address:
        bind_address = "::"
    else:
        bind_address = ""

    for candidate in (port, *range(first, last + 1)):
        try:
            return listen_on(bind_address, (candidate, candidate))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
    raise OSError(errno.EADDRINUSE, f"ports {port} and {first} to {last} are taken")
