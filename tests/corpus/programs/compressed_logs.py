"""Files whose writers have a state stay open during the loop. Each must be readable, and end with consecutive steps."""

import bz2
import gzip
import io
import lzma
import tarfile
import zipfile
import zlib
from contextlib import ExitStack
from pathlib import Path

import torch
from fault import after_step, result

torch.manual_seed(0)
data = torch.randn(4, 12, 4, 8)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
step = 0
with ExitStack() as files:
    raw = files.enter_context(open("log.wrapped", "wb"))
    logs = [
        files.enter_context(gzip.open("log.gz", "wt")),
        files.enter_context(gzip.open("log.appended.gz", "at")),
        files.enter_context(gzip.open(raw, "wt")),
        files.enter_context(bz2.open("log.bz2", "wt")),
        files.enter_context(lzma.open("log.xz", "wt")),
    ]
    zipped = files.enter_context(zipfile.ZipFile("log.zip", "w"))
    tarred = files.enter_context(tarfile.open("log.tar", "w"))
    for epoch in range(4):
        with gzip.open(f"log.epoch{epoch}.gz", "wt") as of_epoch:
            for x in data[epoch]:
                optimizer.zero_grad()
                (model(x) - x.flip(1)).pow(2).mean().backward()
                optimizer.step()
                step += 1
                for log in (*logs, of_epoch):
                    print(step, file=log, flush=step % 10 == 0)
                zipped.writestr(str(step), "x" * 5000)
                tarred.addfile(tarfile.TarInfo(str(step)), io.BytesIO())
                after_step(step)

readers = {"log.gz": gzip, "log.appended.gz": gzip, "log.wrapped": gzip, "log.bz2": bz2, "log.xz": lzma}
found = [module.decompress(Path(name).read_bytes()).split() for name, module in readers.items()]
with zipfile.ZipFile("log.zip") as zipped, tarfile.open("log.tar") as tarred:
    assert zipped.testzip() is None
    found += [zipped.namelist(), tarred.getnames()]
for steps in found:
    assert list(map(int, steps)) == list(range(int(steps[0]), 49)), found
ends = [gzip.decompress(Path(f"log.epoch{epoch}.gz").read_bytes()).split()[-1] for epoch in range(4)]
parts = [zlib.decompressobj(31).decompress(path.read_bytes()) for path in Path().glob("log.gz*")]
result(model, step, ends, len({line for part in parts for line in part.split()}))
