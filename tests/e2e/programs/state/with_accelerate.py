"""A loop of the program's own with Accelerate, with its own checkpoints in a folder. Accumulation, clipping, a
schedule, evaluation after each epoch, workers of the loader unless ``--no-workers``. With ``--bf16`` in mixed
precision. ``--bare``: neither evaluation nor checkpoints."""

import os
import sys

import torch
import torch.nn.functional as F
from accelerate import Accelerator
from accelerate.utils import ProjectConfiguration, set_seed
from common import Rows, finish, net, pace, written
from torch.utils.data import DataLoader


def main():
    folder = os.path.join(sys.argv[1], "accelerate")
    project = ProjectConfiguration(folder, automatic_checkpoint_naming=True, total_limit=2)
    accelerator = Accelerator(
        cpu=True,
        gradient_accumulation_steps=2,
        project_config=project,
        mixed_precision="bf16" if "--bf16" in sys.argv else "no",
    )
    set_seed(1)
    model = net()
    optimizer = torch.optim.AdamW(model.parameters(), 1e-2)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
    loader = DataLoader(Rows(), 4, shuffle=True, num_workers=0 if "--no-workers" in sys.argv else 2)
    model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
    others = accelerator.prepare(DataLoader(Rows(14), 4))
    step, right = 0, 0
    for _ in range(4):
        for x, y in loader:
            with accelerator.accumulate(model):
                loss = F.cross_entropy(model(x), y)
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                step += 1
                accelerator.gather(loss.detach()).mean().item()
                if step % 3 == 0 and "--bare" not in sys.argv:
                    accelerator.save_state()
                pace(step)
        model.eval()
        for x, y in () if "--bare" in sys.argv else others:
            with torch.no_grad():
                guesses = accelerator.gather_for_metrics((model(x).argmax(1), y))
            right += guesses[0].eq(guesses[1]).sum().item()
        model.train()
    accelerator.wait_for_everyone()
    files = written(folder) if accelerator.is_main_process else ()
    finish(accelerator.unwrap_model(model), optimizer.optimizer, step, right, files)
    accelerator.end_training()


if __name__ == "__main__":
    main()
