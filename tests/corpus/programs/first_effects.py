"""The first round evaluates for long, saves, starts a script, posts to ``SERVER``, and hands work to threads."""

import os
import queue
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from fault import after_step, result

from lmres.system import linux


def post(text):
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    direct.open(os.environ["SERVER"], text.encode(), timeout=30).close()


def upload():
    while True:
        post(uploads.get())
        uploads.task_done()


@torch.no_grad()
def evaluate():
    scores, count = {}, 0
    for split in ("seen", "unseen"):
        scores[split] = 0.0
        for _ in range(100):
            scores[split] += model(held_out).mean().item()
    while count < 100:
        scores["seen"] += model(held_out).mean().item()
        count += 1
    os.environ["LMRES_FORWARDS"] = str(forwards.tell())
    return scores["seen"] + scores["unseen"]


torch.manual_seed(0)
model, held_out, forwards = torch.nn.Linear(4, 4), torch.randn(4, 4), open(linux.memfd_create(""), "wb")
model.register_forward_hook(lambda *_: forwards.write(b".") and None)
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
uploads, pool = queue.Queue(), ThreadPoolExecutor(1)
threading.Thread(target=upload, daemon=True).start()
log, score = open("log.txt", "w"), None
for step in range(40):
    score = evaluate() if step == 0 else score
    optimizer.zero_grad()
    model(torch.randn(8, 4)).pow(2).mean().backward()
    optimizer.step()
    print(f"step {step + 1}", file=log, flush=True)
    if step % 20 == 0:
        Path(f"step-{step}").mkdir()
        Path(f"step-{step}/score.txt").write_text(str(score))
        Path("latest").unlink(missing_ok=True)
        Path("latest").symlink_to(f"step-{step}")
        pool.submit(torch.save, model.state_dict(), "pool.pt").result()
        (saver := threading.Thread(target=torch.save, args=(model.state_dict(), "thread.pt"))).start()
        saver.join()
        subprocess.run([sys.executable, "-ISc", f"print('step {step + 1}', file=open('script.txt', 'a'))"], check=True)
        post(f"step {step + 1} is saved")
        uploads.put(f"step {step + 1} is uploaded")
        uploads.join()
    if step == 22:
        Path("step-0/score.txt").unlink(missing_ok=True)
        Path("step-0").rmdir() if Path("step-0").exists() else None
    after_step(step + 1)
assert os.environ["LMRES_RESUME_STEP"] == "0" or int(os.environ.get("LMRES_FORWARDS", "0")) < 10
result(model, step, score)
