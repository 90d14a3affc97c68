"""Before the loop hands the next upload to its thread, it waits for the event of the previous one."""

import queue
import threading
import time

import torch
from fault import after_step, result


class Uploader:
    def __init__(self):
        self.jobs, self.previous = queue.Queue(), None
        threading.Thread(target=self.work, daemon=True).start()

    def work(self):
        while True:
            _, done = self.jobs.get()
            time.sleep(0.06)
            done.set()

    def submit(self, value):
        if self.previous is not None:
            self.previous.wait()
        self.previous = threading.Event()
        self.jobs.put((value, self.previous))


torch.manual_seed(0)
model = torch.nn.Linear(8, 8)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
uploader = Uploader()
for step, x in enumerate(torch.randn(48, 4, 8), 1):
    loss = (model(x) - x.flip(1)).pow(2).mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    uploader.submit(loss.item())
    after_step(step)
result(model, step)
