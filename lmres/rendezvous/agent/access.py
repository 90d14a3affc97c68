"""Tell the store whether the run needs another host, and tell the user if the run is not private."""

import logging

from lmres.errors import ConfigError
from lmres.rendezvous.agent.connect import StoreConnection
from lmres.rendezvous.protocol.agent import Agent
from lmres.rendezvous.protocol.demand import demand_for_hosts
from lmres.system.auth import NO_SECRET_WARNING, make_secret_advice
from lmres.system.user_secret import keep_run_secret

log = logging.getLogger("lmres")


class AccessMonitor:
    """An agent's part in ``lmres.store.tcp.admission``. Only the control thread may use it.

    Args:
        connection: The agent's connection to the store.
        is_automatic: Whether the user has set no ``secret_file``.
    """

    def __init__(self, connection: StoreConnection, *, is_automatic: bool) -> None:
        self._connection = connection
        self._needs_warning = is_automatic
        self._needs_copy = True

    def on_cycle(self, agent: Agent, now_ms: int) -> None:
        connection = self._connection
        is_first_decider = agent.cache.registered and agent.cache.decider_index() == 0
        if connection.access.run_secret is not None:
            connection.access.demand = demand_for_hosts(agent.cache, now_ms) if is_first_decider else None
        if connection.is_private():
            return

        if self._needs_copy and connection.secret is not None:
            self._needs_copy = False
            try:
                keep_run_secret(connection.secret, is_for_any_home=True)
            except ConfigError as error:
                log.warning("commands with another home cannot reach the run from this host: %s", error)
        if self._needs_warning and is_first_decider and agent.view.generation:
            self._needs_warning = False
            for line in (*self._describe_exposure(), f"to secure the next run, {make_secret_advice()}"):
                log.warning("%s", line)

    def _describe_exposure(self) -> tuple[str, str]:
        """Return a log line with the cause, and one with its consequences."""
        if self._connection.secret is None:
            return (
                "this run has no secret, because its hosts are not known to share a home or a checkpoint directory",
                f"so {NO_SECRET_WARNING}",
            )
        first_guest = self._connection.access.first_guest
        reason = "its hosts are not known to share a home or a checkpoint directory"
        if first_guest is not None:
            reason = f"it has admitted {first_guest}, which shares no home or checkpoint directory with the first host"
        return (
            f"this run is not private, because {reason}",
            "so no code or compiler cache is sent between hosts, and any host's agent can take a vacant place. Other"
            " users' commands are refused",
        )
