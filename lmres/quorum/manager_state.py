"""Saves, loads and transfers the training state of a ``Manager``, for healing and for snapshots."""

import contextlib
import logging
from collections.abc import Callable, Iterator
from datetime import timedelta
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from lmres.errors import ConfigError
from lmres.quorum.checkpointing import CheckpointTransport
from lmres.quorum.collectives import transport
from lmres.quorum.collectives.gloo import GroupBroken
from lmres.quorum.collectives.reconfigure import ConnectedEpoch
from lmres.quorum.collectives.state_transfer import ReplicatedProgram, StateTransfer, StateTransport
from lmres.quorum.process_group import ProcessGroupGloo

log = logging.getLogger("lmres")

MIN_TRANSFER_BYTES_PER_S = 1e7
"""The lowest expected throughput, used to scale a transfer's timeout with the size of the state."""


class ManagerState(ReplicatedProgram):
    """The training state of a ``Manager``: its counters, the registered state dicts and the learning rates.

    The learning rates are saved separately, because a state dict may have stale values. For example, TorchTitan's has
    the rates of its first step.

    Attributes:
        state_dict_fns: The program's load and save functions, by the key under which they were registered.
        optimizer: The optimizer whose learning rates are saved. It begins each step, so it takes the same steps on all
            replicas.
    """

    def __init__(self, on_skipped: Callable[[Exception], None], custom_transport: StateTransport | None) -> None:
        self.step = 0
        self.batches_committed = 0
        self.state_dict_fns: dict[str, tuple[Callable[[Any], None], Callable[[], object]]] = {}
        self.optimizer: torch.optim.Optimizer | None = None
        self._on_skipped = on_skipped
        self.custom_transport = custom_transport

    def get_state(self, *, variables_only: bool) -> object:
        return self.save()

    def on_step_skipped(self, error: Exception) -> None:
        self._on_skipped(error)

    def count_step(self, batches: int) -> None:
        self.step += 1
        self.batches_committed += batches

    def counters(self) -> dict[str, int]:
        return {"step": self.step, "batches_committed": self.batches_committed}

    def set_counters(self, counters: dict[str, int]) -> None:
        self.step = counters["step"]
        self.batches_committed = counters["batches_committed"]

    def save(self) -> tuple[object, ...]:
        """Return the counters, the state dicts by key, and then the learning rate of each parameter group."""
        parts = {key: save() for key, (_, save) in self.state_dict_fns.items()}
        learning_rates = []
        for group in self._param_groups():
            rate = group.get("lr")
            learning_rates.append(float(rate) if isinstance(rate, float) else None)
        return self.counters(), parts, *learning_rates

    def load(self, state: Any) -> None:
        """Load a state that ``save`` returned. A parameter group without a saved learning rate keeps its own.

        Raises:
            ConfigError: If the replicas' transports or registered keys do not match, or no load function is registered.
        """
        if isinstance(state, dict):
            raise ConfigError(
                "another replica has a checkpoint_transport, but this one has none; use the same on all replicas"
            )
        counters, parts, *learning_rates = state
        if missing := self.state_dict_fns.keys() - parts.keys():
            raise ConfigError(
                f"the state to restore has only {sorted(parts)}, not {sorted(missing)}; "
                "call register_state_dict_fn with the same keys on all replicas"
            )
        if not self.state_dict_fns:
            raise ConfigError(
                "cannot load the state of another replica; pass load_state_dict and state_dict to Manager"
            )

        self.set_counters(counters)
        for key, (load, _) in self.state_dict_fns.items():
            load(parts[key])
        for group, rate in zip(self._param_groups(), learning_rates, strict=False):
            if rate is not None:
                group["lr"] = rate

    def optimizers(self) -> list[torch.optim.Optimizer]:
        """Return ``optimizer``, or its members if it is a container such as TorchTitan's."""
        if self.optimizer is None:
            return []
        return list(getattr(self.optimizer, "optimizers", [self.optimizer]))

    def _param_groups(self) -> list[dict[str, object]]:
        return [group for optimizer in self.optimizers() for group in optimizer.param_groups]


class CheckpointTransportAdapter:
    """A ``StateTransport`` that heals replicas through the program's ``checkpoint_transport``.

    The donor announces where to fetch the state, and the receiver acknowledges the transfer. The transport gets the
    same arguments as in torchft: ranks are member indices, and the state dict has the keys ``user`` and ``torchft``.

    Args:
        checkpoint_transport: The program's transport.
        pg: The process group that the transport may use. During a transfer, it connects the members of the epoch.
        state_transfer: The session's ``StateTransfer``, which provides the secret and enforces the timeout.
        timeout_s: The base timeout of a transfer, which is extended according to the size of the state.
    """

    def __init__(
        self,
        checkpoint_transport: CheckpointTransport[Any],
        pg: ProcessGroupGloo | None,
        state_transfer: StateTransfer,
        timeout_s: float,
    ) -> None:
        self._checkpoint_transport = checkpoint_transport
        self._pg = pg
        self._state_transfer = state_transfer
        self._timeout_s = timeout_s
        self._failed_receivers: set[str] = set()
        """The incarnations of the receivers whose last transfer has failed."""

    def send(self, connected: ConnectedEpoch, receiver: int, state: Any) -> None:
        """Send the state to the member with index ``receiver``, and wait for its acknowledgement.

        Raises:
            GroupBroken: If the transfer fails.
            RuntimeError: If it fails for the second time in a row with the same receiver.
        """
        counters, parts, *learning_rates = state
        secret = self._state_transfer.secret
        num_bytes = sum(leaf.nbytes for leaf in tree_leaves(parts) if isinstance(leaf, torch.Tensor))
        step = counters["step"]
        timeout_s = self._timeout_s + num_bytes / MIN_TRANSFER_BYTES_PER_S
        incarnation = connected.epoch.members[receiver].life

        try:
            with self._guard_transfer(connected, timeout_s), contextlib.ExitStack() as cleanup:
                offer = {
                    "metadata": self._checkpoint_transport.metadata(),
                    "step": step,
                    "limit_s": timeout_s,
                    "rates": learning_rates,
                }
                transport.send(connected.control, receiver, offer, secret)
                cleanup.callback(self._checkpoint_transport.disallow_checkpoint)
                state_dict = {"user": parts, "torchft": counters}
                self._checkpoint_transport.send_checkpoint(
                    dst_ranks=[receiver], step=step, state_dict=state_dict, timeout=timedelta(seconds=timeout_s)
                )
                transport.receive(connected.control, receiver, secret, timeout_s=timeout_s)
        except GroupBroken as error:
            if incarnation in self._failed_receivers:  # endless retries would keep the quorum from training
                self._failed_receivers.remove(incarnation)
                raise RuntimeError(
                    f"checkpoint_transport failed twice to send the state to the same replica: {error}"
                ) from error
            self._failed_receivers.add(incarnation)
            raise
        self._failed_receivers.discard(incarnation)

    def fetch(self, connected: ConnectedEpoch, donor: int, offer: object) -> object:
        """Receive the state that the donor announced in ``offer``, and acknowledge it.

        Raises:
            GroupBroken: If the transfer fails.
        """
        if not isinstance(offer, dict):  # the donor has no checkpoint_transport, and sent the state itself
            return offer
        timeout = timedelta(seconds=offer["limit_s"])
        with self._guard_transfer(connected, offer["limit_s"]):
            state_dict = self._checkpoint_transport.recv_checkpoint(
                src_rank=donor, metadata=offer["metadata"], step=offer["step"], timeout=timeout
            )
        transport.send(connected.control, donor, None, self._state_transfer.secret)
        return state_dict["torchft"], state_dict["user"], *offer["rates"]

    @contextlib.contextmanager
    def _guard_transfer(self, epoch: ConnectedEpoch, timeout_s: float) -> Iterator[None]:
        """Run a transfer with a timeout, and convert any error into GroupBroken so that the members reconcile again.

        A transport raises its own exception types, even if the cause is that the peer died.
        """
        borrowed_group = contextlib.nullcontext() if self._pg is None else self._pg.lent(epoch.control)
        try:
            with self._state_transfer.leave_on_timeout(epoch, "checkpoint_transport", timeout_s), borrowed_group:
                yield
        except Exception as error:
            # Log the repr, so that the log record does not keep the traceback's frames alive.
            log.warning("checkpoint_transport failed to transfer the state between replicas: %s", repr(error))
            epoch.control.abort()
            raise GroupBroken(repr(error)) from error
