"""A program that stops itself: ``stops_itself.py SHAPE [FOLDER]``. With a folder it saves there, and loads that.

It has 20 steps in epochs of 7. Its clock counts the forwards of this process, and a job has time for 6.
"""

import logging
import os
import sys
import types

import torch
import torch.distributed as dist
from common import finish, net
from torch.utils.data import DataLoader, TensorDataset

STEPS, LIMIT = 20, int(os.environ.get("LIMIT", "6"))
logging.ticks = [0]  # no snapshot has this
clock = types.ModuleType("clock")
clock.time = clock.monotonic = lambda: float(logging.ticks[0])
if os.environ["WORLD_SIZE"] != "1":
    dist.init_process_group("gloo")
torch.manual_seed(0)
rows, labels = torch.randn(28, 16), torch.randint(4, (28,))
loader = DataLoader(TensorDataset(rows, labels), batch_size=4, shuffle=True)
model = net()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
path, made, began = os.path.join(sys.argv[-1], "last.pt"), 0, clock.time()
if sys.argv[2:] and os.path.exists(path):
    saved = torch.load(path)
    model.load_state_dict(saved[0]), optimizer.load_state_dict(saved[1]), torch.set_rng_state(saved[2])
    made = saved[3]


def loss_of(batch):
    global made
    logging.ticks[0] += 1
    made += 1
    print("step", made)
    return torch.nn.functional.cross_entropy(model(batch[0]), batch[1])


def train(batch=(rows, labels)):
    loss_of(batch).backward()
    optimizer.step()
    optimizer.zero_grad()


def save():
    if sys.argv[2:] and os.environ["RANK"] == "0":
        torch.save([model.state_dict(), optimizer.state_dict(), torch.get_rng_state(), made], path)


def is_late():
    return clock.time() - began >= LIMIT


def agreed():
    for _ in range(made, STEPS):
        train()
        if made % 2 == 0:
            flag = torch.tensor([int(os.environ["RANK"] == "0" and is_late())])
            dist.all_reduce(flag)
            if flag.item() > 0:
                save()
                sys.exit(0)


def header():
    is_running = True
    while is_running and made < STEPS:
        train()
        if is_late():
            is_running = False


def either():
    while True:
        train()
        elapsed = clock.time() - began
        is_done = made >= STEPS or elapsed >= LIMIT
        if is_done:
            return


def nested():
    state = {"stop": False}
    for _ in range(3):
        for batch in loader:
            train(batch)
            state["stop"] = is_late()
            if state["stop"] or made >= STEPS:
                break
        if state["stop"] or made >= STEPS:
            break


def both_loops():
    out_of_time = False
    for epoch in range(made // 7, 3):
        if out_of_time:
            break
        for _ in range(made, min(STEPS, 7 * epoch + 7)):
            train()
            flag = torch.tensor([float(is_late())])
            dist.all_reduce(flag, dist.ReduceOp.MAX)
            if flag.item():
                out_of_time = True
                save()
                break


def flag_of_both_loops():
    out_of_time = False
    for epoch in range(made // 7, 3):
        if out_of_time:
            break
        for _ in range(made, min(STEPS, 7 * epoch + 7)):
            train()
            flag = torch.tensor([float(is_late())])
            dist.all_reduce(flag, dist.ReduceOp.MAX)
            out_of_time = bool(flag.item())
            if out_of_time:
                save()
                break


def called():
    def epoch():
        for batch in loader:
            train(batch)
            if is_late() or made >= STEPS:
                return True
        return False

    for _ in range(3):
        if epoch():
            break


def budget():
    first = made
    while made < STEPS:
        train()
        if made - first >= LIMIT:
            save()
            break


def interval():
    for _ in range(made, STEPS):
        train()
        if is_over := made % LIMIT == 0:
            save()
        if is_over:
            break


def spent():
    if made >= LIMIT:  # the checkpoint has the time of earlier jobs
        return
    for _ in range(made, STEPS):
        train()
        if is_late():
            save()
            break


def early():
    stopper = types.SimpleNamespace(waited=0, is_over=False)
    for _ in range(made, STEPS):
        before = clock.time()
        train()
        print("seconds", clock.time() - before)
        stopper.waited += 1
        if stopper.waited >= 4:
            stopper.is_over = True
        if stopper.is_over:
            break


def transformers():
    import transformers

    class Limit(transformers.TrainerCallback):
        def on_train_begin(self, *_, **__):
            self.start = clock.time()

        def on_step_end(self, args, state, control, **_):
            if clock.time() - self.start >= LIMIT:
                control.should_training_stop = True
                control.should_save = bool(sys.argv[2:])

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            globals()["made"] = self.state.global_step
            return loss_of((inputs["input"], inputs["labels"]))

    folder = sys.argv[2] if sys.argv[2:] else "out"
    settings = {"max_steps": STEPS, "per_device_train_batch_size": 4, "use_cpu": True, "disable_tqdm": True}
    arguments = transformers.TrainingArguments(folder, report_to=[], remove_unused_columns=False, **settings)
    data = [{"input": row, "labels": label} for row, label in zip(rows, labels, strict=True)]
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Limit()], optimizers=(optimizer, None))
    trainer.train(bool(sys.argv[2:] and os.listdir(folder)))


def lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return loss_of(batch)

        def configure_optimizers(self):
            return optimizer

    lightning.pytorch.callbacks.timer.time = clock
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "default_root_dir": "."}
    lightning.Trainer(accelerator="cpu", max_steps=STEPS, max_time={"seconds": LIMIT}, **quiet).fit(Module(), loader)


globals()[sys.argv[1]]()
finish(model, optimizer, made)
