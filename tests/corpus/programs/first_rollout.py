"""Each iteration fills preallocated buffers without gradients, and then trains on them for many steps, as PPO does."""

import numpy as np
import torch
from fault import after_step, result

torch.manual_seed(0)
policy = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 4))
optimizer = torch.optim.Adam(policy.parameters(), 0.01)
states, rewards = torch.zeros(30, 4), np.zeros(30, dtype=np.float32)
state, steps = torch.ones(4), 0
for _ in range(2):
    for moment in range(30):
        states[moment] = state
        with torch.no_grad():
            state = policy(state) + torch.randn(4)
        rewards[moment] = state.sum().item()
    returns = torch.from_numpy(rewards).cumsum(0)
    for row in range(30):
        loss = (policy(states[row]).sum() - returns[row] - float(rewards[row])).square()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        steps += 1
        after_step(steps)
result(policy, steps)
