"""An endless generator over a loader with a generator of its own, and next()."""

import torch
from common import loss_of, make
from torch.utils.data import DataLoader


def cycle(dl):
    while True:
        yield from dl


it = cycle(
    DataLoader(
        torch.rand(1000, 8), batch_size=4, shuffle=True, drop_last=True, generator=torch.Generator().manual_seed(1)
    )
)
model, optimizer = make()
schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step / 5000))
average = {name: value.clone() for name, value in model.state_dict().items()}
for step in range(300_000):
    x = next(it)
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    schedule.step()
    if step % 100 == 0:
        for name, value in model.state_dict().items():
            average[name].lerp_(value, 0.1)
        print(step, loss.item(), list(average.values())[1][0, 0].item())
