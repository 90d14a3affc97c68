"""The collator seeds each batch's mask from a counter in a multiprocessing.Value, which it shares with the loader's
worker."""

import multiprocessing

import torch
from fault import after_step, result


class MaskCollator:
    def __init__(self):
        self.counter = multiprocessing.Value("i", 0)

    def __call__(self, samples):
        with self.counter.get_lock():
            self.counter.value += 1
            seed = self.counter.value
        mask = torch.rand(8, generator=torch.Generator().manual_seed(seed)) < 0.5
        return torch.stack(samples), mask


torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
collator = MaskCollator()
loader = torch.utils.data.DataLoader(
    list(torch.randn(48, 8)), batch_size=4, shuffle=True, num_workers=1, collate_fn=collator
)
steps = 0
for epoch in range(4):
    for x, mask in loader:
        loss = (model(x * mask) - x).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        steps += 1
        after_step(steps)
result(model, steps, collator.counter.value)
