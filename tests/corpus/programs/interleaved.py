"""``interleaved.py KIND WHERE``: a stream that takes turns between sources. ``KINDS`` has the ways to write that.

WHERE is the number of the loader's workers, or ``bare`` for a loop that takes from the stream without a loader.
"""

import itertools
import sys

import torch
from fault import DEVICE, after_step, result


def numbers(first, count=None):
    for place in itertools.islice(itertools.count(), count):
        yield first + place


class Counter:
    def __init__(self, value):
        self.value = value

    def __next__(self):
        self.value += 1
        return self.value


def in_turns(*sources):
    takers = itertools.cycle(source.__next__ for source in sources)
    while True:
        for take in takers:
            yield take()


def round_robin(*iterables):
    active = len(iterables)
    takers = itertools.cycle(iter(each).__next__ for each in iterables)
    while active:
        try:
            for take in takers:
                yield take()
        except StopIteration:
            active -= 1
            takers = itertools.cycle(itertools.islice(takers, active))


def mapped_round_robin(*iterables):
    iterators = map(iter, iterables)
    for active in range(len(iterables), 0, -1):
        iterators = itertools.cycle(itertools.islice(iterators, active))
        yield from map(next, iterators)


def uneven():
    return numbers(100, 3), range(200, 211), list(range(300, 318)), numbers(400), numbers(500, 1)


def expressions():
    for start in itertools.count(0, 100):
        evens = (2 * number for number in range(start, start + 7))
        odds = (2 * number + 1 for number in numbers(start, 7))
        yield from (number for pair in zip(evens, odds, strict=True) for number in pair)


def closures():
    total = 0

    def weighted(weight):
        nonlocal total
        for _ in range(5):
            total += weight
            yield total

    while True:
        yield from round_robin(weighted(1), weighted(10))
        total += 1000


def teed():
    behind, ahead = itertools.tee(numbers(0))
    yield from in_turns(behind, itertools.islice(ahead, 0, None, 3))


def popped():
    while True:
        piles = [list(range(first, first + 9)) for first in (0, 50)]
        for take in itertools.islice(itertools.cycle([pile.pop for pile in piles]), 18):
            yield take()


KINDS = {
    "turns": lambda: in_turns(numbers(0), numbers(1000), Counter(2000)),
    "many": lambda: in_turns(*(numbers(100 * first) for first in range(40))),  # the cycle is long in its first round
    "recipe": lambda: round_robin(*uneven()),
    "mapped": lambda: mapped_round_robin(*uneven()),
    "slices": lambda: round_robin(*[itertools.islice(numbers(0), first, None, 4) for first in range(3)]),
    "chain": lambda: itertools.chain.from_iterable(zip(numbers(0), itertools.cycle(numbers(90, 7)), strict=False)),
    "expressions": expressions,
    "closures": closures,
    "tee": teed,
    "popped": popped,
}


def rows():
    worker = torch.utils.data.get_worker_info()
    for number in KINDS[sys.argv[1]]():
        yield torch.arange(4.0).add(number + (0.5 * worker.id if worker else 0)).sin()


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return rows()


torch.manual_seed(0)
model = torch.nn.Linear(4, 4).to(DEVICE)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
batches = rows() if sys.argv[2] == "bare" else torch.utils.data.DataLoader(Stream(), 2, num_workers=int(sys.argv[2]))
step = 0
for batch in itertools.islice(batches, 40):
    optimizer.zero_grad()
    (model(batch.to(DEVICE)) - 1).pow(2).mean().backward()
    optimizer.step()
    step += 1
    after_step(step)
result(model, step)
