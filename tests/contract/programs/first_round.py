"""``first_round.py numbers|appends|saves|reads FOLDER``: a loop that does something before its forward.

``numbers``: it notes properties of its first batch, and uses them much later. ``appends``: each epoch begins with a
line in a log. ``saves``: it starts at ``LMRES_RESUME_STEP``, and saves every fourth step before it trains. ``reads``:
it caches something in its data folder.
"""

import os
import sys
import types
from pathlib import Path

import torch
from common import finish, net

kind = sys.argv[1]
torch.manual_seed(0)
model = net(dropout=0.0)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
known, seen, kept = {"spread": None}, {}, types.SimpleNamespace(mean=None)
log = open("epochs.log", "a")
data = Path(sys.argv[-1])
first = int(os.environ["LMRES_RESUME_STEP"]) if kind == "saves" else 0

for epoch in range(first // 4, 4):
    if kind == "appends":
        print("epoch", epoch, file=log, flush=True)
    if kind == "saves" and epoch:
        torch.save(model.state_dict(), f"epoch{epoch}.pt")
        torch.save(model.state_dict(), "new.pt")
        os.replace("new.pt", f"replaced{epoch}.pt")
    for step in range(4 * epoch, 4 * epoch + 4):
        x = torch.randn(8, model[0].in_features, generator=torch.Generator().manual_seed(step))
        if kind == "numbers" and known["spread"] is None:
            known["spread"] = float(x.std())
        if kind == "numbers" and kept.mean is None:
            kept.mean = x.mean()
        seen.setdefault("largest", float(x.max()))
        loss = model(x).square().mean()
        if kind == "numbers" and step >= 12:
            loss = (loss - kept.mean) * seen["largest"] / known["spread"]
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if kind == "reads" and step == 1:
            (data / "cache").write_text(data.name)
finish(model, optimizer)
