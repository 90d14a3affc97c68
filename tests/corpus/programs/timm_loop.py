"""A loop made of timm's parts: its loader with augmentation, mixup, schedule, averaged weights and checkpoints."""

import os

import cpu_builds  # noqa: F401
import numpy as np
import timm
import torch
from fault import after_step, digest, result
from PIL import Image
from timm import utils
from timm.data import Mixup, create_loader
from timm.loss import SoftTargetCrossEntropy
from timm.optim import create_optimizer_v2
from timm.scheduler import create_scheduler_v2


class Pictures(torch.utils.data.Dataset):
    transform = None

    def __init__(self, count):
        self.pixels = np.random.default_rng(7).integers(256, size=(count, 20, 20, 3), dtype=np.uint8)

    def __len__(self):
        return len(self.pixels)

    def __getitem__(self, index):
        return self.transform(Image.fromarray(self.pixels[index])), index % 3


def train_one_epoch(epoch):
    losses, updates = utils.AverageMeter(), epoch * len(loader)
    model.train()
    for pictures, labels in loader:
        pictures, labels = mixup(pictures, labels)
        loss = criterion(model(pictures), labels)
        optimizer.zero_grad()
        loss.backward()
        utils.dispatch_clip_grad(model.parameters(), 1.0)
        optimizer.step()
        losses.update(loss.item(), len(pictures))
        updates += 1
        average.update(model, step=updates)
        schedule.step_update(num_updates=updates, metric=losses.avg)
        after_step(updates)
    return losses.avg


utils.random_seed(0)
sizes = {"img_size": 16, "patch_size": 8, "embed_dim": 12, "depth": 2}
model = timm.create_model("vit_tiny_patch16_224", num_classes=3, drop_path_rate=0.1, **sizes)
average = utils.ModelEmaV3(model, decay=0.9, use_warmup=True)
optimizer = create_optimizer_v2(model, "adamw", lr=0.01, weight_decay=0.05)
loader = create_loader(
    Pictures(32),
    (3, 16, 16),
    4,
    is_training=True,
    auto_augment="rand-m9",
    re_prob=0.25,
    num_workers=0,
    persistent_workers=False,
    device=torch.device("cpu"),
)
schedule, epochs = create_scheduler_v2(
    optimizer, num_epochs=4, warmup_epochs=1, step_on_epochs=False, updates_per_epoch=len(loader)
)
mixup, criterion = Mixup(mixup_alpha=0.8, cutmix_alpha=1.0, num_classes=3), SoftTargetCrossEntropy()
os.makedirs("out", exist_ok=True)
saver = utils.CheckpointSaver(model, optimizer, model_ema=average, checkpoint_dir="out", decreasing=True, max_history=2)
for epoch in range(epochs):
    mean = train_one_epoch(epoch)
    metrics = {"loss": mean, "after": f"step {(epoch + 1) * len(loader)}"}
    utils.update_summary(epoch, metrics, {}, "out/summary.csv", write_header=epoch == 0)
    best = saver.save_checkpoint(epoch, metric=mean)
result(model, digest(average.module.parameters()), best)
