"""Save every tenth step to the S3 folder ``BUCKET``: into a ``file`` of fsspec, or a ``buffer`` that is uploaded."""

import io
import os
import sys

import botocore.session
import fsspec
import torch
from fault import after_step, result

torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)


def save(step):
    state, url = {"model": model.state_dict(), "step": step}, f"{os.environ['BUCKET']}/step-{step}.pt"
    if sys.argv[1] == "file":
        with fsspec.open(url, "wb") as file:
            torch.save(state, file)
    else:
        buffer = io.BytesIO()
        torch.save(state, buffer)
        bucket, key = url.removeprefix("s3://").split("/", 1)
        client.put_object(Bucket=bucket, Key=key, Body=buffer.getvalue())


client = botocore.session.Session().create_client("s3") if sys.argv[1] == "buffer" else None
for step in range(1, 41):
    loss = model(torch.randn(8, 4)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    if step % 10 == 0:
        save(step)
    after_step(step)
result(model, step)
