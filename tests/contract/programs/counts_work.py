"""A plain loop that counts, outside of its variables, what torch computes for it. Its output changes its shape."""

import os

import torch
from common import CLASSES, FEATURES, finish, net
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode


class Counting(TorchDispatchMode):
    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        os.write(LEDGER, f"{function}\n".encode())
        return function(*args, **(kwargs or {}))


LEDGER = os.open(
    os.environ["LEDGER"] if os.environ.get("LMRES_GENERATION") == "2" else os.devnull,
    os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
)


def main():
    torch.manual_seed(1)
    model = net()
    optimizer = torch.optim.AdamW(model.parameters())
    batches = [(torch.randn(size, FEATURES), torch.randint(CLASSES, (size,))) for size in (8, 8, 5)]
    total, sizes, hooked = 0.0, [], []
    for step in range(44):
        x, y = batches[step % 3]
        if step == 32:
            optimizer.register_step_post_hook(lambda *_: hooked.append(len(hooked)))
        with Counting() if 15 <= step <= 30 else torch.enable_grad():
            output = model(x)
            loss = functional.cross_entropy(output, y)
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
        output *= 2
        sizes.append(len(functional.cross_entropy(output, y, reduction="none")))
        total += loss.item()
    finish(model, optimizer, total, sizes, hooked)


main()
