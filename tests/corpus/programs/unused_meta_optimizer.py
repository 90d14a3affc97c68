"""The setup attaches an optimizer to a draft of the model on the meta device. That optimizer never steps."""

import torch
from fault import after_step, result
from torch.distributed.optim import _apply_optimizer_in_backward

draft = torch.nn.Linear(8, 8, device="meta")
_apply_optimizer_in_backward(torch.optim.Adagrad, draft.parameters(), {"lr": 0.05})

torch.manual_seed(0)
data = torch.randn(48, 4, 8)
model = torch.nn.Linear(draft.in_features, draft.out_features)
optimizer = draft.weight._optimizer_classes[0](model.parameters(), **draft.weight._optimizer_kwargs[0])
for step, x in enumerate(data, 1):
    optimizer.zero_grad()
    (model(x) - x.flip(1)).pow(2).mean().backward()
    optimizer.step()
    after_step(step)
result(model, step)
