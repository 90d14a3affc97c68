"""Export an agent's metrics to Prometheus and OpenTelemetry.

The agent only enqueues its events and control cycle results. A background thread aggregates them, and further threads
serve or push the values. A slow client or an unreachable collector therefore never delays the agent, and an error in
this module disables only the metrics.

The state of the run needs the records of all nodes. The first decider therefore reads them as ``lmres status`` does,
from a thread with its own connection to the store.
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
from lmres.errors import LmresError
from lmres.observer.client import Observer
from lmres.observer.events import EventFields
from lmres.observer.metrics import COMMON_LABELS, METRICS, Metric, MetricsAggregator, MetricValues
from lmres.observer.run import shown_state
from lmres.rendezvous.agent.context import now_ms
from lmres.rendezvous.protocol.control_cycle import CycleInputs, CycleOutcome
from lmres.store.address import join_host_port
from lmres.system.addresses import is_loopback
from lmres.system.listen import ANY_PORT, PortRange, listen_on

if TYPE_CHECKING:  # These modules are optional or slow to import.
    from http.server import HTTPServer

    from opentelemetry.sdk.metrics import MeterProvider
    from prometheus_client import Metric as MetricFamily

log = logging.getLogger("lmres")

MAX_QUEUED = 10_000
CLOSE_TIMEOUT_S = 2.0
STATE_INTERVAL_S = 2.0
CLIENT_TIMEOUT_S = 5.0
"""Socket timeout for a Prometheus client that stops sending or reading."""
MAX_FALLBACK_PORTS = 32
"""Number of ports to try after the configured one, so that several agents can share a host."""


class AgentMetrics:
    """Aggregates and exports the metrics of one agent on background threads.

    ``add_event`` and ``add_cycle`` are thread-safe, take microseconds and never raise.

    Args:
        run_id: The value of the ``run_id`` label.
        node_id: The value of the ``node_id`` label.
        port: The preferred port of the Prometheus endpoint, or 0 to disable the endpoint.
        address: This host's address.
        ports: The port range that is open at this site, used if ``port`` is taken.
        connect: Opens a connection from which to read the state of the run. Without it, the state is not reported.
    """

    def __init__(
        self,
        *,
        run_id: str,
        node_id: str,
        port: int,
        address: str,
        ports: PortRange,
        connect: Callable[[], Observer] | None = None,
    ) -> None:
        self._connect = connect
        self._reports_state = False
        self._labels = dict(zip(COMMON_LABELS, (run_id, node_id), strict=True))
        self._port = port
        self._address = address
        self._ports = ports
        self._aggregator = MetricsAggregator()
        self._lock = threading.Lock()  # Guards the aggregator. Never held during network I/O.
        self._queue: queue.Queue[Callable[[], None] | None] = queue.Queue(MAX_QUEUED)
        self._server: HTTPServer | None = None
        self._provider: MeterProvider | None = None
        self._stopped = threading.Event()
        try:
            threading.Thread(target=self._run, name="lmres-metrics", daemon=True).start()
        except RuntimeError as error:  # The process cannot start any more threads.
            log.warning("failed to start the metrics thread: %s; training continues without metrics", error)
            self._stopped.set()

    def add_event(self, event: EventFields) -> None:
        self._enqueue(partial(self._aggregator.add_event, event))

    def add_cycle(self, outcome: CycleOutcome, inputs: CycleInputs, slot: int | None) -> None:
        self._enqueue(partial(self._aggregator.add_cycle, outcome, inputs, slot))

    def set_reports_state(self, reports_state: bool) -> None:
        self._reports_state = reports_state

    def close(self) -> None:
        """Flush the final values and stop the exporters, waiting at most ``CLOSE_TIMEOUT_S``."""
        self._enqueue(None)
        self._stopped.wait(CLOSE_TIMEOUT_S)

    def values(self) -> MetricValues:
        with self._lock:
            return self._aggregator.values(now_ms())

    def _enqueue(self, update: Callable[[], None] | None) -> None:
        if not self._stopped.is_set():
            with contextlib.suppress(queue.Full):  # Drop the update rather than block the agent.
                self._queue.put_nowait(update)

    def _run(self) -> None:
        """Start the exporters, apply queued updates until closed, and shut the exporters down."""
        for start_exporter in (self._start_prometheus, self._start_otlp):
            try:
                start_exporter()
            except Exception:  # The other exporter may still work.
                log.warning("failed to start a metrics exporter; training continues without it", exc_info=True)

        try:
            if self._connect is not None and (self._server or self._provider):
                threading.Thread(target=self._watch, args=(self._connect,), name="lmres-state", daemon=True).start()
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

    def _watch(self, connect: Callable[[], Observer]) -> None:
        """Keep the state of the run up to date while this agent reports it, and remove it whenever it is not known."""
        while not self._stopped.wait(STATE_INTERVAL_S):
            if not self._reports_state:
                continue
            try:
                with connect() as observer:  # A connection is bound to its store, which may be replaced.
                    snapshot = observer.read()
                    while self._reports_state and not self._stopped.is_set():
                        self._aggregator.run_state = shown_state(snapshot).name
                        self._stopped.wait(STATE_INTERVAL_S)
                        snapshot = observer.read_changes(snapshot)
            except LmresError as error:  # The agent reports a lost store.
                log.debug("failed to read the state of the run for the metrics: %s", error)
            finally:
                self._aggregator.run_state = None

    def _start_prometheus(self) -> None:
        """Start a thread that serves ``/metrics`` one request at a time, if a port is configured."""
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
            """A single-threaded server, so that concurrent clients cannot exhaust the agent's memory."""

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
        """Yield the current metrics. Implements the collector interface of ``prometheus_client``."""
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
        """Start the periodic OTLP export, if an endpoint is configured.

        The OpenTelemetry SDK runs the export thread, and reads the endpoint and interval from ``OTEL_*`` variables.
        """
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

        # By default, the library logs every retry to an unreachable collector.
        logging.getLogger("opentelemetry").setLevel(logging.ERROR)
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
    """Read an OTLP setting from the environment, preferring the metrics-specific variable to the general one."""
    return os.environ.get(f"OTEL_EXPORTER_OTLP_METRICS_{name}") or os.environ.get(f"OTEL_EXPORTER_OTLP_{name}", "")


def listen_for_prometheus(address: str, port: int, ports: PortRange) -> socket.socket:
    """Open the listening socket of the Prometheus endpoint.

    The socket binds to all interfaces, because Prometheus may use a different network than the training does. A run
    that uses a loopback address binds only to that address.

    Args:
        address: This host's address.
        port: The preferred port.
        ports: The range to search if ``port`` is taken, for example by another agent. With ``ANY_PORT``, the next
            ``MAX_FALLBACK_PORTS`` ports are searched.

    Raises:
        OSError: If no port can be bound.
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
