"""A program with what ordinary ones have around their loops: ``ordinary.py FOLDER [WORD...]``. It makes 24 steps.

``limit``: it stops itself when the file ``late`` exists, which it makes after each seventh step. ``server``: its loader
asks the URL in the file ``url`` for each row. ``build``: its set-up builds under torch's lock; the first builder never
ends. ``hook``: an import hook sets ``exec_module`` on torch's loader. ``wandb``, ``mlflow``: it reports its steps.
``longer``: it makes four times as many steps, so a replica does not finish while another one restarts.
"""

import importlib.machinery
import importlib.util
import os
import sys
import time
import urllib.request
from pathlib import Path

folder, words, rank = Path(sys.argv[1]), sys.argv[2:], int(os.environ["RANK"])


class Hook:
    def find_spec(self, name, path=None, target=None):
        if name != "torch":
            return None
        sys.meta_path.remove(self)
        spec = importlib.machinery.PathFinder.find_spec(name) if "bypass" in words else importlib.util.find_spec(name)
        inner = spec.loader.exec_module
        spec.loader.exec_module = lambda module: (inner(module), print("the hook has run", flush=True))
        return spec


if "hook" in words:
    sys.meta_path.insert(0, Hook())

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402
from common import Rows, finish, net, pace  # noqa: E402
from torch.utils.data import DataLoader, DistributedSampler  # noqa: E402
from torch.utils.file_baton import FileBaton  # noqa: E402


class Served(Rows):
    def __getitem__(self, index):
        if "server" in words:
            urllib.request.urlopen((folder / "url").read_text(), timeout=30).close()
        return self.x[index], self.y[index]


def build():
    baton = FileBaton(folder / "lock")
    if not baton.try_acquire():
        return baton.wait()
    if not (folder / "begun").exists():
        (folder / "begun").write_text(str(rank))
        time.sleep(3600)
    return baton.release()


def tracker():
    if "wandb" in words and not rank:
        import wandb

        return wandb.init(project="tests", dir=folder, config={"pid": os.getpid()}).log
    if "mlflow" in words and not rank:
        import mlflow

        mlflow.set_tracking_uri(f"file://{folder}/mlruns")
        mlflow.start_run()
        mlflow.log_param("pid", os.getpid())
        mlflow.log_params({"port": os.environ["MASTER_PORT"]})
        return mlflow.log_metrics
    return lambda values, step: None


def main():
    dist.init_process_group("gloo")
    if "build" in words:
        build()
    report = tracker()
    torch.manual_seed(1)
    sampler = DistributedSampler(data := Served(), seed=3)
    loader = DataLoader(data, batch_size=4, sampler=sampler, num_workers=int("server" in words))
    model = torch.nn.parallel.DistributedDataParallel(net())
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    step, is_late = 0, False
    for epoch in range(12 if "longer" in words else 3):
        sampler.set_epoch(epoch)
        for x, y in loader:
            loss = torch.nn.functional.cross_entropy(model(x), y)
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            step += 1
            report({"loss": loss.item()}, step=step)
            pace(step)
            if "limit" in words and step % 7 == 0:
                (folder / f"late{rank}").touch()
            is_late = (folder / f"late{rank}").exists()
            if is_late:
                break
        if is_late:
            (folder / f"late{rank}").unlink()
            return
    finish(model, optimizer, step)


main()
