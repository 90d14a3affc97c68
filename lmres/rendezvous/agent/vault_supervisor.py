"""Keep a vault process running on this node: start or adopt a vault, check its health, and replace it if it dies.

A dead, stopped or misbehaving vault interrupts protection, but never training. The outage is reported when it begins
(``VaultUnavailable``), and again if the vault is crash-looping. ``ProtectionResumed`` follows once a new vault holds a
safe snapshot.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, auto
from typing import Any, Literal

from lmres.errors import VaultError
from lmres.gemini import vault_events
from lmres.gemini.client.agent import SHUTDOWN_TIMEOUT_S, EventHandler, Vault
from lmres.gemini.protocol.messages import VaultOptions
from lmres.gemini.protocol.retention import Retention
from lmres.policy import paths
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.context import AgentContext, now_ms
from lmres.system import networks
from lmres.system.advice import option_names
from lmres.system.backoff import RestartBackoff
from lmres.system.user_secret import restore_user_secret

LINGER_S = 30.0
MIN_MEMORY_SCALE = 1 / 8
COPY_NETWORK_WARNING = (
    "snapshots are replicated over the store's network instead of checkpoint.copy_network: {}. Check that setting and"
    " this host's network links"
)
UNPROTECTED_NOTICE = (
    "Training continues without protection; starting the snapshot process is retried periodically and at the next"
    " restart"
)


class _Outage(IntEnum):
    """The severity of a loss of protection."""

    NONE = auto()
    TEMPORARY = auto()
    INDEFINITE = auto()


@dataclass(eq=False)
class VaultSupervisor:
    """Keeps one vault process running. The methods may block on the vault, and only one thread may call them."""

    context: AgentContext
    on_event: EventHandler
    """Receives the vault's events in the vault client's thread, including ``VaultDied`` for each vault that dies."""
    check_oom_kill: Callable[[int], str]
    """Given a pid, describes the OOM kill of that process, or returns an empty string."""
    directory: str | None
    """Where the vault finds and keeps the run's checkpoints (``SetAsideStates.directory``)."""

    def __post_init__(self) -> None:
        self._policy = self.context.policy
        self._vault: Vault | None = None
        self.group: int | None = None
        """In quorum mode, the replica group that the next vault will serve."""
        self._backoff = RestartBackoff()
        self._reported_outage = _Outage.NONE
        self._memory_scale = 1.0  # Fraction of the policy's memory limit that the vault may use.
        self.copy_network_warning = ""
        """Why the vault cannot use ``checkpoint.copy_network``. Empty if that network works or is not configured."""

    @property
    def vault(self) -> Vault | None:
        """The running vault, or None."""
        if self._vault is not None and self._vault.alive:
            return self._vault
        return None

    @property
    def restart_delay_s(self) -> float:
        """The remaining restart backoff in seconds, or 0. A new plan may start a vault regardless of the backoff."""
        return max(self._backoff.due_ms - now_ms(), 0) / 1000

    def ensure_running(self) -> Vault:
        """Return a responsive vault, starting it if necessary. Raises VaultError if the start fails."""
        vault = self._vault
        if vault is not None:
            if self.query_status() is not None:
                return vault
            vault.disconnect()

        self._backoff.record_start(now_ms())
        options = self._build_options()
        restore_user_secret(self.context.secret_file, self.context.secret)
        vault = Vault.start(options, state_dir=self.context.state_dir, on_event=self._on_vault_event)
        self._vault = vault
        return vault

    def _build_options(self) -> VaultOptions:
        checkpoint = self._policy.checkpoint
        is_periodic = checkpoint.durable.directory is not None
        copy_bytes_per_s = None
        if checkpoint.max_copy_gbps is not None:
            copy_bytes_per_s = checkpoint.max_copy_gbps * 1e9 / 8
        whole = self.context.vault_name(None)
        first_replica = self.context.vault_name(0)
        return VaultOptions(
            other_mode=("restart", whole, first_replica)
            if self.context.is_quorum_mode
            else ("quorum", first_replica, whole),
            run_id=self.context.vault_name(self.group),
            node_id=self.context.me.node_id,
            address=self.context.me.address,
            memory_limit_fraction=self._memory_scale * checkpoint.memory_limit_fraction,
            linger_s=LINGER_S,
            durable_directory=self.directory,
            durable_every=checkpoint.durable.interval_steps if is_periodic else None,
            durable_every_s=checkpoint.durable.interval_s if is_periodic else None,
            retention=Retention(newest=checkpoint.durable.keep, every=keep_every(self._policy)),
            compare=self._compare_mode(),
            anchors=self._policy.keeps_older_snapshots,
            keeps_calm=self._policy.reactions.on_spike == "skip",
            anchors_in_files=self._policy.replay_keeps == "checkpoints",
            secret_file=self.context.secret_file,
            ports=self.context.ports,
            copy_address=self._copy_address(),
            other_addresses=self.context.me.other_addresses if checkpoint.copy_network is None else (),
            copy_bytes_per_s=copy_bytes_per_s,
        )

    def _compare_mode(self) -> Literal["off", "hold", "report"]:
        detection = self._policy.detection
        # In quorum mode, the replicas compare their states themselves.
        if not detection.enabled or self.context.is_quorum_mode:
            return "off"
        # Withhold a snapshot that differs between replicas only if the policy acts on corruption.
        if self._policy.reactions.corruption == "replace":
            return "hold"
        return "report"

    def _copy_address(self) -> str | None:
        """Return this host's address in ``checkpoint.copy_network``, if any, and update ``copy_network_warning``."""
        self.copy_network_warning = ""
        network = self._policy.checkpoint.copy_network
        if network is None:
            return None
        address = networks.address_in_network(network)
        if address is None:
            self.copy_network_warning = COPY_NETWORK_WARNING.format(networks.describe_missing_network(network))
        return address

    def query_status(self) -> dict[str, Any] | None:
        """Return the vault's status, or None if unavailable. A vault that gives no valid response is killed."""
        vault = self.vault
        if vault is None:
            return None
        try:
            return vault.status()
        except VaultError as error:
            vault.kill(str(error))
            return None

    def reduce_memory_limit(self) -> None:
        """Halve the memory limit of the current vault and its replacements, down to ``MIN_MEMORY_SCALE``."""
        self._memory_scale = max(self._memory_scale / 2, MIN_MEMORY_SCALE)
        if (vault := self.vault) is not None:
            vault.set_memory_limit(self._memory_scale * self._policy.checkpoint.memory_limit_fraction)

    def switch_group(self, group: int | None) -> None:
        """Stop the current vault, so that the next vault serves the given replica group."""
        self.stop()
        self.group = group

    def report_start_failure(self, error: VaultError) -> None:
        """Report that no vault could be started."""
        self._report_outage(_Outage.INDEFINITE, f"{error}. {UNPROTECTED_NOTICE}")

    def stop(self, timeout_s: float = SHUTDOWN_TIMEOUT_S) -> None:
        """Shut down the vault process, which discards its snapshots."""
        vault, self._vault = self._vault, None
        if vault is not None:
            vault.shutdown(timeout_s)

    def _on_vault_event(self, event: vault_events.VaultEvent) -> None:
        match event:
            case vault_events.VaultDied():
                reason = event.reason
                if event.killed:
                    reason = self.check_oom_kill(event.pid) or reason
                self._report_outage(_Outage.TEMPORARY, f"{reason}. Starting a new one; training continues")
                if self._backoff.is_crash_looping(now_ms()):
                    self._report_outage(
                        _Outage.INDEFINITE,
                        f"{self._backoff.starts} snapshot processes died in a row. {UNPROTECTED_NOTICE}",
                    )
            case vault_events.CopyNetworkFailed() if self._policy.checkpoint.copy_network is not None:
                self.copy_network_warning = COPY_NETWORK_WARNING.format(event.reason)
            case vault_events.FirstSnapshotSafe() if self._reported_outage is not _Outage.NONE:
                self._reported_outage = _Outage.NONE
                reason = f"a new snapshot process protects the state, from step {event.step} on"
                self.on_event(vault_events.ProtectionResumed(reason=reason))
        self.on_event(event)

    def _report_outage(self, level: _Outage, reason: str) -> None:
        if level > self._reported_outage:
            self._reported_outage = level
            self.on_event(vault_events.VaultUnavailable(reason=reason))


def durable_directory(policy: Policy) -> str | None:
    """Return the checkpoint directory as a URL or an absolute path, or None if it is not configured.

    A relative path would not work, because the vault has a different working directory than the agent.
    """
    directory = policy.checkpoint.durable.directory
    if directory is None:
        return None
    return paths.resolve_directory(directory, what=option_names().checkpoints)


def keep_every(policy: Policy) -> int:
    """Return the interval in steps between permanently retained checkpoints, or 0 if there are none."""
    durable = policy.checkpoint.durable
    if durable.directory is None:
        return 0
    return durable.keep_every or 0


def replay_interval_steps(policy: Policy) -> int:
    """Return the number of steps between replays, or 0 if the vaults do not compare replay results."""
    if not policy.vaults_compare_replays:
        return 0
    return policy.detection.corruption.interval_steps
