"""An optimizer wrapper that begins and commits steps through the ``Manager``. Mirrors ``torchft.optim``."""

from typing import Any

import torch

from lmres.quorum.manager import Manager


class Optimizer(torch.optim.Optimizer):  # type: ignore[misc]
    """Wraps an optimizer so that ``zero_grad`` begins a step with all live replicas, and ``step`` commits it.

    Call ``zero_grad`` before the forward pass, because a joining replica loads its state there. If several optimizers
    share a manager, only the first to call ``zero_grad`` begins and commits steps.

    Args:
        manager: The manager of this process.
        optim: The optimizer to wrap.
    """

    def __init__(self, manager: Manager, optim: torch.optim.Optimizer) -> None:
        self.manager = manager
        manager._track_optimizer(optim)
        manager._expect_state_of(optim)
        self.optim = optim

    def add_param_group(self, param_group: dict[str, object]) -> None:
        self.optim.add_param_group(param_group)

    def load_state_dict(self, state_dict: dict[str, object]) -> None:
        self.optim.load_state_dict(state_dict)

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self.optim.state_dict()
        return state

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Reset the gradients. The manager's first optimizer begins a step before doing so."""
        if not isinstance(self.manager.first, Optimizer):  # not ``is None``, because the manager may be a mock
            self.manager.first = self
        if self.manager.first is self:
            self.manager.start_quorum()
        self.optim.zero_grad(set_to_none)

    def step(self, closure: None = None) -> None:
        """Update the parameters, unless the manager decides to skip the step.

        Raises:
            ValueError: If a closure is given.
        """
        if closure is not None:
            raise ValueError("quorum mode does not support an optimizer step with a closure")
        if self.manager.first is self:
            should_step = self.manager.should_commit()
        else:
            should_step = self.manager.is_complete()
        if should_step:
            self.optim.step()

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        groups: list[dict[str, Any]] = self.optim.param_groups
        return groups

    @property
    def state(self) -> Any:
        return self.optim.state


OptimizerWrapper = Optimizer
