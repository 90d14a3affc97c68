"""The state of a program with a ``Manager``, as another replica or the vault gets it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lmres.errors import ConfigError


class ManagerState:
    """``parts``: the program's functions that set and return each part. ``optimizer``: returns the optimizer that makes
    the same steps on all replicas, if there is one.

    Its learning rates belong to the state, whatever the parts hold: TorchTitan's hold the rates of its first step.
    """

    def __init__(self, optimizer: Callable[[], Any]) -> None:
        self.step = self.batches = 0
        self.parts: dict[str, tuple[Callable[[Any], None], Callable[[], Any]]] = {}
        self._optimizer = optimizer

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

    def _param_groups(self) -> list[dict[str, Any]]:
        found = self._optimizer()
        optimizers = [] if found is None else getattr(found, "optimizers", [found])
        return [group for optimizer in optimizers for group in optimizer.param_groups]
