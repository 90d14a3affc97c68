"""Every eighth step inserts its loss into an SQLite database, as local experiment trackers do."""

import sqlite3

import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
database = sqlite3.connect("metrics.db")
database.execute("create table if not exists metrics (step integer, loss real)")


def record(step, loss):
    with database:
        database.execute("insert into metrics values (?, ?)", (step, loss))


for step in range(1, 41):
    loss = model(torch.randn(8, 4)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 8 == 0:
        record(step, loss.item())
    after_step(step)
result(model, step)
