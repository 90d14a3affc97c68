"""The state of a program with a ``Manager``, as another replica or the vault gets it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from lmres.errors import ConfigError
from lmres.quorum.collectives.hand_over import Carrier, ReplicatedProgram


class ManagerState(ReplicatedProgram):
    """The counters of a ``Manager``, and the parts of the state that its program has registered.

    The learning rates belong to the state, whatever the parts hold: TorchTitan's hold the rates of its first step.

    Args:
        optimizer: Returns the optimizer that makes the same steps on all replicas, if there is one.
        on_skipped: Called when this process has given up its step, because the others have a newer state.
        carrier: Sends the state with the program's own transport.
    """

    def __init__(
        self,
        optimizer: Callable[[], torch.optim.Optimizer | None],
        on_skipped: Callable[[Exception], None] = lambda error: None,
        carrier: Carrier | None = None,
    ) -> None:
        self.step = self.batches = 0
        self.parts: dict[str, tuple[Callable[[Any], None], Callable[[], object]]] = {}
        """The program's functions that load and return each part."""
        self._optimizer, self._on_skipped, self.carrier = optimizer, on_skipped, carrier

    def state(self, digests: Mapping[str, str], *, is_far: bool) -> object:
        return self.save()

    def has_skipped(self, error: Exception) -> None:
        self._on_skipped(error)

    def count_step(self, batches: int) -> None:
        self.step += 1
        self.batches += batches

    def counters(self) -> dict[str, int]:
        return {"step": self.step, "batches_committed": self.batches}

    def set_counters(self, counters: dict[str, int]) -> None:
        self.step, self.batches = counters["step"], counters["batches_committed"]

    def save(self) -> tuple[object, ...]:
        parts = {key: save() for key, (_, save) in self.parts.items()}
        rates = (group.get("lr") for group in self._param_groups())
        return self.counters(), parts, *(float(rate) if isinstance(rate, float) else None for rate in rates)

    def load(self, state: Any) -> None:
        """Set what ``save`` has returned. Formats 8 and older have no rates. Raises ConfigError."""
        if isinstance(state, dict):
            raise ConfigError("another replica has a checkpoint_transport, but this one has none: give all the same")
        counters, parts, *rates = state
        if missing := self.parts.keys() - parts.keys():
            raise ConfigError(f"the state that this replica takes over has only {sorted(parts)}, not {sorted(missing)}")
        if not self.parts:
            raise ConfigError("this replica can not take over the others' state: give Manager load_state_dict")
        self.set_counters(counters)
        for key, (load, _) in self.parts.items():
            load(parts[key])
        for group, rate in zip(self._param_groups(), rates, strict=False):
            if rate is not None:
                group["lr"] = rate

    def _param_groups(self) -> list[dict[str, object]]:
        found = self._optimizer()
        optimizers = [] if found is None else getattr(found, "optimizers", [found])
        return [group for optimizer in optimizers for group in optimizer.param_groups]
