"""Trains with DDP while a part of lmres is broken (``PLANT=PART:KIND[:GENERATION]``). The program does not notice.

``KIND``: the part ``raises``, ``hangs`` or returns ``nonsense``. With ``--own FILE`` the program saves and loads a
checkpoint every 10 steps.
"""

import argparse
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from common import CLASSES, FEATURES, finish, net, pace
from torch.nn.parallel import DistributedDataParallel

PARTS = {
    "loops": ("lmres.autoresume.program.call_path", "LoopTracker.on_step"),
    "capture": ("lmres.adapters.capture.collect", "Collector.collect"),
    "vault": ("lmres.gemini.client.worker", "WorkerVault.poll_grant"),
    "restore": ("lmres.autoresume.resume.restoring.restore_point", "RestorePoint.restore_models"),
    "head": ("lmres.autoresume.resume.restoring.program_writer", "ProgramWriter.fast_forward_loop"),
    "tensors": ("lmres.adapters.variables.write_tensors", "TensorWriter.model_tensor"),
    "variables": ("lmres.autoresume.resume.restoring.program_writer", "ProgramWriter.write"),
    "comparison": ("lmres.autoresume.resume.restoring.program_writer", "ProgramWriter.check"),
    "settings": ("lmres.autoresume.resume.restoring.restore_point", "RestorePoint._apply_new_settings"),
    "verdict": ("lmres.adapters.verification.verifier", "ResumeVerifier.record_step"),
    "replay": ("lmres.adapters.detectors.replay.player", "Replayer.on_step_boundary"),
}


def plant(part: str, kind: str, generation: str = "") -> None:
    module, path = PARTS[part]
    if generation not in ("", os.environ["LMRES_GENERATION"]):
        return
    if module not in sys.modules:  # the program runs without protection
        return

    def broken(*args: object, **kwargs: object) -> object:
        if kind == "raises":
            raise RuntimeError("planted")
        if kind == "hangs":
            time.sleep(3600)
        return object()

    owner, name = path.split(".")
    setattr(getattr(sys.modules[module], owner), name, broken)
    # A part of ours may take 30 s; nobody wants to wait for that here.
    sys.modules["lmres.adapters.runtime.agent_link"].current().attachment.engine.ours.limit._base_s = 2.0


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--own", default="")
    parser.add_argument("--cache", type=Path)
    parser.add_argument("--adam", action="store_true")
    options = parser.parse_args()
    if os.environ.get("PLANT"):
        plant(*os.environ["PLANT"].split(":"))
    dist.init_process_group("gloo")
    torch.manual_seed(7)
    model = DistributedDataParallel(net(dropout=0.0))
    kind, more = (torch.optim.Adam, {}) if options.adam else (torch.optim.SGD, {"momentum": 0.9})
    optimizer = kind(model.parameters(), lr=0.05, **more)
    first = 0
    if options.cache and dist.get_rank() == 0:
        torch.load(options.cache) if options.cache.exists() else torch.save(torch.arange(9), options.cache)
    if options.own and Path(options.own).exists():
        saved = torch.load(options.own)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["step"]
    for step in range(first, options.steps):
        drawn = torch.Generator().manual_seed(1000 * step + dist.get_rank())
        x, y = torch.randn(16, FEATURES, generator=drawn), torch.randint(CLASSES, (16,), generator=drawn)
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
        pace(step + 1)
        if options.own and dist.get_rank() == 0 and (step + 1) % 10 == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}
            torch.save(state, options.own + ".new")
            os.replace(options.own + ".new", options.own)
    finish(model, optimizer)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
