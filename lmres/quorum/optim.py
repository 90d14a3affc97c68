"""The wrapper of an optimizer that begins and commits steps through the manager. The names are torchft's."""

from typing import Any

import torch

from lmres.quorum.manager import Manager


class Optimizer(torch.optim.Optimizer):  # type: ignore[misc]
    """Wraps an optimizer: ``zero_grad`` begins a step with all living replicas, ``step`` ends it.

    Call ``zero_grad`` before the forward, because a new replica gets its state there. If there are several optimizers,
    only the one that is used first begins and ends steps.

    Args:
        manager: This process among the replicas.
        optim: The optimizer that makes the steps.
    """

    def __init__(self, manager: Manager, optim: torch.optim.Optimizer) -> None:
        self.manager = manager
        self.optim = optim

    def add_param_group(self, param_group: dict[str, object]) -> None:
        self.optim.add_param_group(param_group)

    def load_state_dict(self, state_dict: dict[str, object]) -> None:
        self.optim.load_state_dict(state_dict)

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self.optim.state_dict()
        return state

    def zero_grad(self, set_to_none: bool = True) -> None:
        if not isinstance(self.manager.first, Optimizer):  # in a mock of the manager it is not None
            self.manager.first = self
        if self.manager.first is self:
            self.manager.start_quorum()
        self.optim.zero_grad(set_to_none)

    def step(self, closure: None = None) -> None:
        """Step, unless the manager says that the gradients cannot be used.

        Raises:
            ValueError: There is a closure.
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
