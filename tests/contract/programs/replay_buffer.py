"""A DQN-like loop with a replay buffer: ``replay_buffer.py ROW [registered] [cuda]``.

ROW is ``arrays`` (tuples), ``tensors`` (named tuples) or ``records`` (dataclasses with NumPy scalars). Neighbouring
transitions share an observation, and the loop changes observations in place, so the result depends on their identity.
"""

import collections
import dataclasses
import hashlib
import random
import sys

import numpy as np
import torch

import lmres

ROW = sys.argv[1]
DEVICE = "cuda" if "cuda" in sys.argv else "cpu"
Transition = collections.namedtuple("Transition", ["state", "action", "reward", "next_state"])


@dataclasses.dataclass
class Record:
    state: np.ndarray
    action: int
    reward: np.float32
    next_state: np.ndarray

    def __iter__(self):
        return iter(vars(self).values())


def observe():
    return torch.rand(8).to(DEVICE) if ROW == "tensors" else np.random.rand(8).astype("f4")


def main():
    torch.manual_seed(0)
    np.random.seed(0)
    random.seed(0)
    make = {"arrays": lambda *fields: fields, "tensors": Transition, "records": Record}[ROW]
    model = torch.nn.Linear(8, 1).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    memory = collections.deque(maxlen=600)
    session = lmres.session() if "registered" in sys.argv else None
    start = 0
    if session:
        session.add_state("memory", memory)
        start = session.restore()
    print("start", start)

    state = tuple(memory[-1])[3] if memory else observe()
    for step in range(start, 10):
        state *= 0.5
        for _ in range(150):
            next_state = observe()
            memory.append(make(state, step % 4, np.float32(step / 3), next_state))
            state = next_state
        for first, *_ in random.sample(list(memory), 64):
            first += 0.25
        batch = [tuple(row) for row in random.sample(list(memory), 64)]
        inputs = torch.stack([torch.as_tensor(row[3]) for row in batch]).to(DEVICE)
        rewards = torch.tensor([float(row[2]) for row in batch], device=DEVICE)
        (model(inputs)[:, 0] - rewards).pow(2).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if session:
            session.end_step(step + 1)

    observations = torch.stack([torch.as_tensor(tuple(row)[3]) for row in memory]).cpu()
    contents = model.weight.detach().cpu().numpy().tobytes() + observations.numpy().tobytes()
    print("FINAL", hashlib.sha256(contents).hexdigest()[:16])


main()
