"""A training whose setup, the first argument, starts its folder ``out`` anew. The loop writes many kinds of output.

The last rank dies once after each step in ``KILLS``. The setup fails in the generations of ``FAILS_IN``.
"""

import importlib
import json
import os
import select
import shutil  # noqa: F401
import signal
import sqlite3
import subprocess
import sys

import torch

rank = int(os.environ.get("RANK", "0"))
is_last = rank == int(os.environ.get("WORLD_SIZE", "1")) - 1
alone = {} if "RANK" in os.environ else {"store": torch.distributed.HashStore(), "rank": 0, "world_size": 1}
torch.distributed.init_process_group("gloo", **alone)
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
if rank == 0:
    exec(sys.argv[1])
    os.makedirs("out/empty", exist_ok=True)
    torch.save(model.state_dict(), "out/initial.pt")
    os.symlink("initial.pt", "out/best.pt")
    with open("out/pid", "w") as file:
        file.write(str(os.getpid()))
    os.system("echo epochs > out/shell.log")
    database = sqlite3.connect("out/metrics.db")
    database.execute("pragma journal_mode = " + os.environ.get("JOURNAL", "delete"))
    database.execute("create table epochs (epoch integer primary key, loss real)")
    database.execute("insert into epochs values (-1, 0)")
torch.distributed.barrier()
log = open(f"out/rank{rank}.log", "w", buffering=1)  # noqa: SIM115
print("step", file=log)


def is_first_time(name):
    if os.path.exists(name):
        return False
    os.close(os.open(name, os.O_CREAT))
    return True


def end_epoch(epoch, loss):
    os.makedirs(f"out/epoch{epoch}", exist_ok=True)
    with open(f"out/epoch{epoch}/eval.json", "w") as file:
        json.dump({"loss": loss}, file)
    subprocess.run(f"echo {epoch} >> out/shell.log; touch out/epoch{epoch}/done", shell=True, check=True)
    database.execute("insert or replace into epochs values (?, ?)", (epoch, loss))
    database.commit()
    if epoch == 1:
        os.remove("out/best.pt")
        os.symlink("model-1.pt", "out/best.pt")
    if epoch == 2:
        os.remove("out/model-0.pt")
    torch.save(model.state_dict(), f"out/model-{epoch}.pt")


if os.environ.get("LMRES_GENERATION") in os.environ.get("FAILS_IN", "").split():
    raise RuntimeError("the setup fails once")
session = importlib.import_module("lmres").session() if os.environ.get("DECLARED") else None
start = session.restore() if session else 0
for step in range(start + 1, 51):
    optimizer.zero_grad()
    loss = (model(torch.full((4, 8), step / 50)) - 1).pow(2).mean()
    loss.backward()
    optimizer.step()
    print(step, file=log)
    if rank == 0 and step % 10 == 0:
        end_epoch(step // 10 - 1, loss.item())
    if session:
        log.flush()
        session.end_step(step)
    if "LMRES_GENERATION" in os.environ:
        select.select([], [], [], 0.04)
    if is_last and str(step) in os.environ.get("KILLS", "").split() and is_first_time(f"killed{step}"):
        select.select([], [], [], 0.5)
        os.kill(os.getpid(), signal.SIGKILL)
    if str(step) == os.environ.get("CRAWLS_FROM"):
        print("crawling", flush=True)
    if step >= int(os.environ.get("CRAWLS_FROM", "99")):
        select.select([], [], [], 1)
if rank == 0:
    database.close()
    with open("last_pid", "w") as file:
        file.write(str(os.getpid()))
torch.distributed.destroy_process_group()
