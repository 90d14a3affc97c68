"""The code of each choice of a program in quorum mode. Its keys are the slots that it fills in ``source``."""

from __future__ import annotations

Slots = dict[str, str]

_SLICES = "for index in range(BATCHES):"
_OWN_LENGTH = "list(range(rank, SAMPLES, WORLD))[: (13 + 3 * rank) * BATCH]"


def _sliced(shard: str, **more: str) -> Slots:
    return {"loop": _SLICES, "fetch": f"ids = {shard}[index * BATCH : (index + 1) * BATCH]", **more}


DATA: dict[str, Slots] = {
    "sampler": {
        "data_setup": """
            dataset = TensorDataset(torch.arange(SAMPLES))
            sampler = DistributedSampler(dataset, WORLD, rank, seed=SEED)
            loader = DataLoader(dataset, BATCH, sampler=sampler)
        """,
        "data_epoch": "sampler.set_epoch(epoch)",
        "loop": "for index, (batch,) in enumerate(loader):",
        "fetch": "ids = batch.tolist()",
    },
    "sliced_order": _sliced(
        "mine",
        data_epoch="""
            order = list(range(SAMPLES))
            random.Random(SEED + epoch).shuffle(order)
            mine = order[rank::WORLD]
        """,
    ),
    "helper": _sliced(
        "mine",
        definitions="""
            def shard_of(epoch, rank):
                order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(SEED + epoch))
                return order[rank::WORLD].tolist()
        """,
        data_epoch="mine = shard_of(epoch, rank)",
    ),
    "helper_yields": {
        "definitions": """
            def batches_of(epoch, rank):
                mine = np.random.default_rng(SEED + epoch).permutation(SAMPLES)[rank::WORLD]
                for start in range(0, len(mine), BATCH):
                    yield mine[start : start + BATCH].tolist()
        """,
        "loop": "for index, ids in enumerate(batches_of(epoch, rank)):",
    },
    "attribute": _sliced(
        "feed.indices",
        definitions="""
            class Feed:
                def __init__(self, part):
                    self.part = part
                    self.indices = []

                def shuffle(self, epoch):
                    order = random.Random(SEED + epoch).sample(range(SAMPLES), SAMPLES)
                    self.indices = order[self.part :: WORLD]
        """,
        data_setup="feed = Feed(rank)",
        data_epoch="feed.shuffle(epoch)",
    ),
    "generator_draws": {
        "data_setup": "generator = torch.Generator().manual_seed(SEED * WORLD + rank)",
        "loop": _SLICES,
        "fetch": "ids = torch.randint(SAMPLES, (BATCH,), generator=generator).tolist()",
    },
    "generator_shuffles": _sliced(
        "shard",
        data_setup="""
            shard = list(range(rank, SAMPLES, WORLD))
            chance = random.Random(SEED * WORLD + rank)
        """,
        data_epoch="chance.shuffle(shard)",
    ),
    "setup_shard": _sliced(
        "shard", data_setup="shard = random.Random(SEED).sample(range(SAMPLES), SAMPLES)[rank::WORLD]"
    ),
    "chunks": {
        "data_epoch": """
            order = torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(SEED + epoch))
            part = order.chunk(WORLD)[rank]
        """,
        "loop": "for index, batch in enumerate(part.split(BATCH)):",
        "fetch": "ids = batch.tolist()",
    },
    "unequal_shards": _sliced(
        "mine",
        data_setup="shard = targets[:SAMPLES, 0].abs().argsort().chunk(WORLD)[rank].tolist()",
        data_epoch="mine = random.Random(SEED + epoch).sample(shard, len(shard))",
    ),
    "wrapping_position": {
        "data_setup": f"""
            shard = {_OWN_LENGTH}
            position = 0
        """,
        "loop": _SLICES,
        "fetch": """
            ids = shard[position : position + BATCH]
            position = (position + BATCH) % len(shard)
        """,
    },
    "wrapping_reader": {
        "definitions": """
            class Reader:
                def __init__(self, rows):
                    self.rows, self.start = rows, 0

                def take(self):
                    if self.start + BATCH > len(self.rows):
                        self.start = 0
                    self.start += BATCH
                    return self.rows[self.start - BATCH : self.start]
        """,
        "data_setup": f"reader = Reader({_OWN_LENGTH})",
        "loop": _SLICES,
        "fetch": "ids = reader.take()",
    },
    "wrapping_generator": {
        "definitions": """
            def endless(rows):
                while True:
                    for start in range(0, len(rows), BATCH):
                        yield rows[start : start + BATCH]
        """,
        "data_setup": f"stream = endless({_OWN_LENGTH})",
        "loop": _SLICES,
        "fetch": "ids = next(stream)",
    },
}
WRAPPING = tuple(name for name in DATA if name.startswith("wrapping"))
"""The choices of ``DATA`` in which each rank counts through its shard, and wraps at its own length."""
WITH_REPLACEMENT = ("generator_draws",)
"""The choices of ``DATA`` in which a sample may recur within an epoch. A whole batch still does not."""

RANK_LOCAL: dict[str, Slots] = {
    "none": {},
    "best": {"local_setup": "lowest = 1e9", "local_step": "lowest = min(lowest, loss.item())", "local": "lowest"},
    "running_loss": {
        "local_setup": "running = torch.zeros(())",
        "local_step": "running.mul_(0.9).add_(loss.detach(), alpha=0.1)",
        "local": "running.item()",
    },
    "epoch_loss": {"local_epoch": "epoch_loss = 0.0", "local_step": "epoch_loss += loss.item()", "local": "epoch_loss"},
    "tokens": {
        "local_setup": "tokens = 0",
        "local_step": "tokens += sum(100 + sample * 37 % 900 for sample in ids)",
        "local": "tokens",
    },
    "history": {"local_setup": "history = []", "local_step": "history.append(loss.item())", "local": "sum(history)"},
}
RESET_EACH_EPOCH = ("epoch_loss",)

_LOG = """
    logged = loss.detach().clone()
    dist.all_reduce(logged)
    if rank == 0:
        print(f"loss {logged.item() / WORLD:.4f}\\n", end="", flush=True)
"""
LOGGING: dict[str, Slots] = {
    "none": {},
    "each_step": {"log": _LOG},
    "barrier_in_each_step": {"log": "dist.barrier()"},
    "every_ten": {"log": f"if step % 10 == 0:{_LOG}"},
}

LOSSES: dict[str, Slots] = {
    "plain": {"loss": "loss = F.mse_loss(model(inputs[ids]), targets[ids])"},
    "teacher": {
        "loss_setup": "teacher = nn.Linear(FEATURES, 1).eval().requires_grad_(False)",
        "loss": """
            with torch.no_grad():
                soft = teacher(inputs[ids])
            output = model(inputs[ids])
            loss = F.mse_loss(output, targets[ids]) + 0.1 * F.mse_loss(output, soft)
        """,
    },
    "contrastive": {
        "loss": """
            output = model(inputs[ids])
            features = [torch.zeros_like(output) for _ in range(WORLD)]
            dist.all_gather(features, output.detach())
            loss = F.mse_loss(output, targets[ids]) + 0.01 * (output @ torch.cat(features).T).logsumexp(1).mean()
        """,
        "step_fields": ", gathered=[part.sum().item() for part in features]",
    },
}

_ACCUMULATE = {
    "update_setup": "samples = []",
    "accumulate": """
        samples += ids
        if (index + 1) % ACCUMULATION:
            continue
    """,
    "samples": "samples",
    "update_end": "samples = []",
}
UPDATES: dict[str, Slots] = {
    "plain": {"samples": "ids"},
    "accumulation": _ACCUMULATE,
    "no_sync": {
        **_ACCUMULATE,
        "context": "model.no_sync() if (index + 1) % ACCUMULATION else contextlib.nullcontext()",
    },
}

OPTIMIZERS: dict[str, Slots] = {
    "sgd": {"optimizer": "torch.optim.SGD(model.parameters(), 0.03, momentum=0.8)"},
    "adam": {"optimizer": "torch.optim.AdamW(model.parameters(), 0.05)"},
}


def _through_files(meeting: str) -> Slots:
    return {
        "reduce": f"""
            np.save(f"share-{{rank}}.npy", errors.numpy())
            {meeting}
            value = float(np.mean([np.load(f"share-{{other}}.npy") for other in range(WORLD)]))
        """
    }


METRICS: dict[str, Slots] = {
    "sum": {
        "reduce": """
            sums = torch.tensor([errors.sum().item(), len(errors)])
            dist.all_reduce(sums)
            value = (sums[0] / sums[1]).item()
        """
    },
    "gather": {
        "reduce": """
            parts = [torch.zeros_like(errors) for _ in range(WORLD)]
            dist.all_gather(parts, errors)
            value = torch.cat(parts).mean().item()
        """
    },
    "objects": {
        "reduce": """
            parts = [None] * WORLD
            dist.all_gather_object(parts, errors.tolist())
            value = float(np.mean(parts))
        """
    },
    "files": _through_files("dist.barrier()"),
    "files_and_all_reduce": _through_files("dist.all_reduce(torch.zeros(1))"),
}

_EVAL_MODE = {"enter_evaluation": "model.eval()", "leave_evaluation": "model.train()"}
EVALUATION_MODES: dict[str, Slots] = {
    "eval_and_no_grad": {**_EVAL_MODE, "decorator": "@torch.no_grad()", "evaluated": "model"},
    "no_grad": {"decorator": "@torch.no_grad()", "evaluated": "model.module"},
    "eval": {**_EVAL_MODE, "evaluated": "model.module"},
}

BEST: dict[str, Slots] = {
    "none": {"evaluate": "evaluate(model, rank, step)"},
    "all_ranks": {
        "evaluate": """
            value = evaluate(model, rank, step)
            if value < best:
                best = value
                if rank == 0:
                    torch.save(model.module.state_dict(), "best.pt")
        """
    },
    "rank_0": {
        "evaluate": """
            value = evaluate(model, rank, step)
            if rank == 0 and value < best:
                best = value
                torch.save(model.module.state_dict(), "best.pt")
        """
    },
}
