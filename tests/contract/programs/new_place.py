"""Write checkpoints, a log and a table, and use them again in the loop. The place comes from the environment.

``OUT``: the folder. ``DATA``: a folder of inputs. The arguments switch parts on."""

import glob
import json
import logging
import os
import shutil
import sys
import tempfile
from pathlib import Path

import torch

PARTS = set(sys.argv[1:])
RANK = int(os.environ["RANK"])


def out():
    """No variable holds the name, as if only a library knew it."""
    return Path(os.environ["OUT"])


def prepare():
    os.makedirs(os.environ["DATA"], exist_ok=True)
    Path(os.environ["DATA"], f"input-{Path(os.environ['DATA']).name}").write_text("input")
    if "late" in PARTS:
        return
    (out() / "checkpoints").mkdir(parents=True, exist_ok=True)
    if RANK == 0:
        logging.basicConfig(filename=out() / "log.txt", level=logging.INFO, format="%(message)s")
        logging.info("begin")
        (out() / "table.csv").write_text("step,loss\n")
        (out() / "settings").write_text(os.environ.get("NOTE", ""))


def save(step, model):
    folder = out() / "checkpoints"
    os.makedirs(folder, exist_ok=True)
    while len(glob.glob(f"{folder}/step-*")) >= 2:
        shutil.rmtree(min(folder.glob("step-*"), key=lambda path: int(path.name[5:])))
    scratch = folder / f"tmp-{step}"
    os.mkdir(scratch)
    torch.save({"step": step, "model": model.state_dict()}, scratch / "model.pt")
    with tempfile.NamedTemporaryFile("w", dir=scratch, delete=False) as draft:
        draft.write("{}")
    os.replace(draft.name, scratch / "config.json")
    (scratch / "state.json").write_text(json.dumps({"step": step}))
    (scratch / "done").touch()
    os.close(os.open(scratch, os.O_RDONLY))
    final = scratch.rename(folder / f"step-{step}")
    assert sorted(os.listdir(final)) == ["config.json", "done", "model.pt", "state.json"]
    assert all(entry.is_file() for entry in os.scandir(final))
    assert os.path.getsize(final / "model.pt") > 0
    assert json.loads((final / "state.json").read_text()) == {"step": step}
    assert torch.load(final / "model.pt")["step"] == step
    if step <= 4:
        (folder / "best.pt").unlink(missing_ok=True)
        os.link(final / "model.pt", folder / "best.pt")
    torch.save(step, folder / "last.pt")
    torch.save(step, folder / f"single-{step}.pt")
    if step > 2:
        os.remove(folder / f"single-{step - 2}.pt")


def main():
    torch.distributed.init_process_group("gloo")
    prepare()
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step in range(1, 17):
        loss = model(torch.randn(8, 4)).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if RANK == 0:
            if step % 2 == 0:
                save(step, model)
            if "late" not in PARTS:
                logging.info("step %d", step)
            if step >= 2:
                with (out() / "table.csv").open("a") as table:
                    table.write(f"{step},{loss.item()}\n")
        torch.distributed.barrier()
        if step == 7:
            model.load_state_dict(torch.load(out() / "checkpoints" / "best.pt")["model"])
    print("FINAL", torch.load(out() / "checkpoints" / "best.pt")["step"], model.module.weight.sum().item())


main()
