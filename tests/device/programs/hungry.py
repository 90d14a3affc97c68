"""A program whose peak of device memory is easy to exceed: ``hungry.py ddp|fsdp|hsdp [HABIT...]``.

``inside``: the model returns its loss. ``keeps``: a variable holds the logits. ``varying``: each batch has another
length. ``accumulates``: two batches a step, with autocast and a gradient scaler. ``wide``: the gradients exceed
the logits. ``reads``: the program computes with its gradients. ``views``: these lie in DDP's buckets. ``late``:
``zero_grad`` follows the forward. ``permuted``: the logits are not contiguous. ``shuffles``: the device draws the order
of the batches. ``loader``: a data loader gives large batches that are on the device. ``hoards``: a long list keeps
expanded views of the losses. ``LIMIT`` is the size of the device's memory. ``SHIFT`` changes the
tokens, and no variable shows it.
"""

import os
import sys

import fakecuda
import torch
import torch.distributed as dist
from torch import nn
from train import finish, parallel

KIND, *HABITS = sys.argv[1:]
VOCABULARY, WIDTH, TOKENS = (1024, 128, 64) if "wide" in HABITS else (1024, 8, 256)
STEPS = 10


class Model(nn.Sequential):
    def forward(self, tokens, *features):
        logits = super().forward(tokens)
        if "inside" in HABITS:
            return {"loss": nn.functional.cross_entropy(logits, tokens), "logits": logits}
        return logits.view(2, -1, VOCABULARY).transpose(0, 1) if "permuted" in HABITS else logits


def loss_of(output, tokens):
    if "permuted" in HABITS:
        return output.sum(-1).square().mean()
    return output["loss"] if "inside" in HABITS else nn.functional.cross_entropy(output, tokens)


def batches(rank):
    """Yield the arguments of the forwards."""
    count = STEPS * (2 if "accumulates" in HABITS else 1)
    if "loader" in HABITS:
        rows = [(tokens_of(at + rank), torch.ones(1 << 16, device="cuda")) for at in range(2)]
        for tokens, features in torch.utils.data.DataLoader(rows * (count // 2), batch_size=1):
            yield tokens[0], features
    elif "shuffles" in HABITS:
        for _ in range(2):
            for number in torch.randperm(count // 2, device="cuda"):
                yield (tokens_of(number + rank),)
    else:
        for number in range(count):
            yield (tokens_of(number + rank)[: TOKENS - 2 * (number * 5 % 13) * ("varying" in HABITS)],)


def tokens_of(number):
    return torch.arange(TOKENS, device="cuda") + 7 * number + int(os.environ.get("SHIFT", "0"))


def main():
    if "LIMIT" in os.environ:
        fakecuda.limit_memory(int(os.environ["LIMIT"]))
    dist.init_process_group("nccl")
    rank = dist.get_rank()
    torch.manual_seed(0)
    model = Model(nn.Embedding(VOCABULARY, WIDTH), nn.Dropout(0.1), nn.Linear(WIDTH, VOCABULARY)).cuda()
    if "views" in HABITS:
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    else:
        model = parallel(model, KIND)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    accumulates = "accumulates" in HABITS
    scaler = torch.amp.GradScaler(enabled=accumulates)
    hoard = []
    for number, batch in enumerate(batches(rank)):
        with torch.autocast("cuda", torch.float16, enabled=accumulates):
            output = model(*batch)
            if "keeps" in HABITS:
                loss = loss_of(output, batch[0])
            else:
                loss, output = loss_of(output, batch[0]), None
        if "hoards" in HABITS:
            hoard += [(2 * loss.detach()).expand(1 << 16)] * 1024
        if "late" in HABITS:
            optimizer.zero_grad()
        scaler.scale(loss).backward()
        if accumulates and number % 2 == 0:
            continue
        for parameter in model.parameters() if "reads" in HABITS else ():
            parameter.grad.mul_(0.5)
        scaler.step(optimizer)
        scaler.update()
        if "late" not in HABITS:
            optimizer.zero_grad()
        print(f"batch {number}: {loss.item():.9f}")
    if hoard:
        print(f"hoard of {len(hoard)}: {[view[-1].item() for view in hoard[::1024]]}")
    print("PEAK", fakecuda.stats["peak"], file=sys.stderr)
    finish(rank, model, optimizer)


if __name__ == "__main__":
    main()
