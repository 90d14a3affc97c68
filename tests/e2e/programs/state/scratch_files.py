"""``scratch_files.py FORM``: each sample is a file below ``LOCAL_DATA/train``, which each host may keep elsewhere.

FORM is how the dataset names the files: ``str``, ``path``, ``pairs`` with labels, ``records``, an ``array``, or
``names`` below a folder. With ``stream`` an iterable dataset shuffles the paths. With ``workers`` the loader has one.
``stage``: each start copies the files to a new folder.
``declared``: the program makes the two calls. A host with ``REVERSED`` lists the files in another order.
"""

import json
import os
import random
import shutil
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from common import finish, pace
from torch.utils.data import DataLoader, Dataset, IterableDataset

form = sys.argv[1]
root = Path(os.environ["LOCAL_DATA"])
if "stage" in sys.argv:
    root = Path(shutil.copytree(root, tempfile.mkdtemp(dir=root.parent), dirs_exist_ok=True))
FORMS = {
    "str": str,
    "array": str,
    "path": Path,
    "pairs": lambda path: (str(path), int(path.stem) % 2),
    "records": lambda path: {"label": 1, "file": str(path)},
    "names": lambda path: path.name,
}


class Files(Dataset):
    def __init__(self):
        self.folder = str(root / "train")
        paths = sorted(Path(self.folder).iterdir(), reverse="REVERSED" in os.environ)
        self.samples = list(map(FORMS[form], paths))
        if form == "array":
            self.samples = np.array(self.samples)

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.read(self.samples[index])

    def read(self, sample):
        name = {"pairs": lambda: sample[0], "records": lambda: sample["file"]}.get(form, lambda: sample)()
        return torch.tensor(json.loads(Path(self.folder, name).read_text()))


class Stream(Files, IterableDataset):
    def __iter__(self):
        for sample in random.sample(self.samples, len(self.samples)):
            yield self.read(sample)


torch.manual_seed(0)
random.seed(0)
data = Stream() if "stream" in sys.argv else Files()
loader = DataLoader(data, 4, num_workers=int("workers" in sys.argv))
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)


def train(batch):
    optimizer.zero_grad()
    (model(batch) - 1).square().mean().backward()
    optimizer.step()


if "declared" in sys.argv:
    import lmres

    session = lmres.session()
    for step in range(session.restore() if session else 0, 20):
        train(data[step % len(data)])
        if session:
            session.end_step(step + 1)
else:
    step = 0
    for _epoch in range(2):
        for batch in loader:
            train(batch)
            step += 1
            pace(step)
finish(model, optimizer, step)
