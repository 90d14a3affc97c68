"""One phase trains the head, the program saves the model, and a second phase trains all of it."""

import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Tanh(), torch.nn.Linear(8, 2))
loader = torch.utils.data.DataLoader(list(zip(torch.randn(64, 4), torch.randn(64, 2))), batch_size=8, shuffle=True)


def train(optimizer, epochs, step):
    for epoch in range(epochs):
        for x, y in loader:
            loss = torch.nn.functional.mse_loss(model(x), y)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            step += 1
            after_step(step)
    return step


model[0].requires_grad_(False)
steps = train(torch.optim.AdamW(model[2].parameters(), 0.01), 2, 0)
torch.save(model.state_dict(), "head.pt")
model[0].requires_grad_(True)
steps = train(torch.optim.AdamW(model.parameters(), 0.001), 3, steps)
torch.save(model.state_dict(), "all.pt")
result(model, steps)
