"""At step 500 a layer is unfrozen, a hook is added and the dataset is switched."""

import torch
from common import layers, loss_of, make

model, optimizer = make()
layers(model)[0].requires_grad_(False)
first, second = torch.rand(9000, 8), torch.rand(5000, 8) * 2
data = first
for step in range(300_000):
    if step == 500:
        layers(model)[0].requires_grad_(True)
        layers(model)[1].register_forward_hook(lambda module, args, out: out * 0.9)
        data = second
    x = data[torch.randint(len(data), (4,))]
    loss = loss_of(model(x), x)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    print(step, loss.item())
