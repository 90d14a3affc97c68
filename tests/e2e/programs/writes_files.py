"""Five epochs of ten steps, with the code of the variables SETUP, EPOCH and END. The samples scale with ``weight``.

The last rank dies once after each step in ``KILLS``. With ``HOLDS``, a repeated setup waits for the file ``go``.
"""

import importlib
import os
import select
import signal
import sys

import torch

CASE = os.environ["FINAL_DIR"]
rank = int(os.environ["RANK"])
names = {name: importlib.import_module(name) for name in ("glob", "json", "os", "pickle", "shutil", "sqlite3", "sys")}
names |= {"torch": torch, "Path": importlib.import_module("pathlib").Path, "rank": rank, "weight": 1.0}


def is_first_time(name):
    try:
        os.mknod(f"{CASE}/{name}")  # unlike ``open``, this does not count as an output
    except FileExistsError:
        return False
    return True


def die_once(name):
    if "LMRES_GENERATION" in os.environ and is_first_time(name):
        select.select([], [], [], 0.5)
        os.kill(os.getpid(), signal.SIGKILL)


def run(variable, **values):
    exec(compile(os.environ.get(variable, ""), __file__, "exec"), names | values, local := {})
    names.update(local)


torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
names |= {"model": model, "optimizer": optimizer, "die_once": die_once, "is_first_time": is_first_time}
run("SETUP")
if os.environ.get("HOLDS") and os.environ.get("LMRES_RESUME_STEP", "0") != "0":
    print("in the repeated setup", flush=True)
    while not os.path.exists(f"{CASE}/go"):
        select.select([], [], [], 0.05)
torch.distributed.barrier()

session = importlib.import_module("lmres").session() if os.environ.get("DECLARED") else None
start = session.restore() if session else names.get("start", 0)
for step in range(start + 1, 51):
    optimizer.zero_grad()
    (model(torch.full((4, 8), names["weight"] * step / 50)) - 1).pow(2).mean().backward()
    optimizer.step()
    if step % 10 == 0:
        run("EPOCH", epoch=step // 10)
    if session:
        session.end_step(step)
    if "LMRES_GENERATION" in os.environ:
        select.select([], [], [], 1 if step >= int(os.environ.get("CRAWLS_FROM", "99")) else 0.04)
    if str(step) in os.environ.get("KILLS", "").split() and rank == int(os.environ["WORLD_SIZE"]) - 1:
        die_once(f"killed{step}")
    if str(step) == os.environ.get("CRAWLS_FROM"):
        print("crawling", flush=True)
run("END")
print("RESULT", sys.argv[1:], model.module.weight.sum().item(), flush=True)
torch.distributed.destroy_process_group()
