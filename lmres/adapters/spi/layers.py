"""Plain layers that replay runs in place of a framework's layers (see ``Framework.plain_layer_class``)."""

import torch


class PlainLinear(torch.nn.Linear):  # type: ignore[misc]
    """A linear layer whose weight may have a leading dimension that stacks several projections.

    It calls torch's operator directly, because DeepSpeed replaces ``torch.nn.functional.linear``.
    """

    def forward(self, input_: torch.Tensor) -> torch.Tensor:
        bias = None if self.bias is None else self.bias.flatten()
        output = torch.ops.aten.linear(input_, self.weight.flatten(0, -2), bias)
        return output.unflatten(-1, self.weight.shape[:-1])
