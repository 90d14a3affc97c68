"""Check the steps of a run in ``mode: quorum``: none is missing, and all replicas have the same state after each."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import combinations, pairwise

from lmres.drill.score import Planted, StepSeen


def step_problems(steps: Sequence[StepSeen], planted: Iterable[Planted], ranks: int) -> Iterator[str]:
    """Yield what is wrong with the steps of a run that has ended well. ``ranks``: their number.

    Workers are compared if they trained at the same time, because after a loss of all replicas steps are made again
    with other batches. Two kinds of steps are not compared: those of a worker after a bit was flipped in it, and the
    last one of a worker that was lost, which the others may have finished without it.
    """
    workers: dict[int, list[StepSeen]] = {}
    for step in steps:
        workers.setdefault(step.pid, []).append(step)
    last = max(steps, key=lambda step: step.at_s).number
    if missing := set(range(1, last)) - {step.number for step in steps}:
        yield f"no replica has made step {min(missing)}; steps that are missing: {len(missing)}"
    if (ending := sum(made[-1].number == last for made in workers.values())) < ranks:
        yield f"only {ending} of {ranks} ranks have made the last step, {last}"
    flipped = {fault.pid: fault.at_s for fault in planted if fault.kind in ("flip_bit", "flip_moment")}
    digests = {}
    for pid, made in workers.items():
        if jump := next(((a.number, b.number) for a, b in pairwise(made) if b.number != a.number + 1), None):
            yield f"worker {pid} went from step {jump[0]} to step {jump[1]}"
        counted = made if made[-1].number == last else made[:-1]
        digests[pid] = {step.number: step.digest for step in counted if step.at_s <= flipped.get(pid, step.at_s)}
    for (one, a), (other, b) in combinations(workers.items(), 2):
        if a[0].at_s <= b[-1].at_s and b[0].at_s <= a[-1].at_s:
            differing = (n for n, digest in digests[one].items() if digests[other].get(n, digest) != digest)
            if (first := next(differing, None)) is not None:
                yield f"workers {one} and {other} have different states after step {first}"
