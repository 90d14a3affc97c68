"""The state of a program with a ``Manager``, as another replica or the vault gets it."""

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


class ManagerState(ReplicatedProgram):
    """The counters of a ``Manager``, and the parts of the state that its program has registered.

    The learning rates belong to the state, whatever the parts hold: TorchTitan's hold the rates of its first step.

    Attributes:
        parts: The program's functions that load and return each part.
        optimizer: Begins each step, and so makes the same steps on all replicas.
    """

    def __init__(self, on_skipped: Callable[[Exception], None], carrier: StateTransport | None) -> None:
        self.step = 0
        self.batches_committed = 0
        self.state_dict_fns: dict[str, tuple[Callable[[Any], None], Callable[[], object]]] = {}
        self.optimizer: torch.optim.Optimizer | None = None
        self._on_skipped = on_skipped
        self.custom_transport = carrier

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
        parts = {key: save() for key, (_, save) in self.state_dict_fns.items()}
        learning_rates = []
        for group in self._param_groups():
            rate = group.get("lr")
            learning_rates.append(float(rate) if isinstance(rate, float) else None)
        return self.counters(), parts, *learning_rates

    def load(self, state: Any) -> None:
        """Set what ``save`` has returned. Formats 8 and older have no rates. Raises ConfigError."""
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

    def _param_groups(self) -> list[dict[str, object]]:
        if self.optimizer is None:
            return []
        optimizers = getattr(self.optimizer, "optimizers", [self.optimizer])
        return [group for optimizer in optimizers for group in optimizer.param_groups]


class CheckpointTransportAdapter:
    """The ``StateTransport`` that calls the program's ``checkpoint_transport``.

    The sender announces where to fetch the state, and the receiver confirms it. The transport gets torchft's arguments:
    ranks are places among the members, and the state has the keys ``user`` and ``torchft``.

    Args:
        pg: The group that the transport may use, which gets the members of the meeting.
        timeout_s: For one call, besides the time that a slow network needs.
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
        """Raises GroupBroken, and another error if that has happened before with this receiver."""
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
            if incarnation in self._failed_receivers:  # the others would never get to their step
                self._failed_receivers.remove(incarnation)
                raise RuntimeError(
                    f"checkpoint_transport failed twice to send the state to the same replica: {error}"
                ) from error
            self._failed_receivers.add(incarnation)
            raise
        self._failed_receivers.discard(incarnation)

    def fetch(self, connected: ConnectedEpoch, donor: int, offer: object) -> object:
        """Return the state. Raises GroupBroken."""
        if not isinstance(offer, dict):  # the sender has no transport, so this is the state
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
        """A transport raises its own errors, also if the other replica has died. The members then meet again."""
        borrowed_group = contextlib.nullcontext() if self._pg is None else self._pg.lent(epoch.control)
        try:
            with self._state_transfer.leave_on_timeout(epoch, "checkpoint_transport", timeout_s), borrowed_group:
                yield
        except Exception as error:
            # The record must not keep the frames of the error alive.
            log.warning("checkpoint_transport failed to transfer the state between replicas: %s", repr(error))
            epoch.control.abort()
            raise GroupBroken(repr(error)) from error
