"""A loader worker that survives the job's signals still obeys its parent and its own handlers."""

import subprocess
import sys

import pytest

PROGRAM = """
import os, signal, subprocess, sys, threading
from torch.utils.data import DataLoader
from lmres.adapters.runtime import loader_signals

subprocess.run(["true"], check=True)  # as the import of torch's CUDA build does
signal.signal(signal.SIGTERM, lambda *_: None)  # torch replaces this in a worker
threading.Thread(target=threading.Event().wait, daemon=True).start()

def set_up(worker):
    threading.Thread(target=threading.Event().wait, daemon=True).start()
    if worker == 1:
        signal.signal(signal.SIGUSR1, lambda *_: os._exit(0))

if __name__ == "__main__":
    loader_signals.install(lambda: True)
    batches = iter(DataLoader(range(99), num_workers=2, worker_init_fn=set_up, multiprocessing_context=sys.argv[1]))
    first, second = batches._workers
    next(batches), next(batches)
    subprocess.run(["sh", "-c", f"kill {first.pid} {second.pid}"], check=True)
    assert [int(next(batches)) for _ in range(20)] == list(range(2, 22))

    first.terminate()
    os.kill(second.pid, signal.SIGUSR1)
    first.join(30), second.join(30)
    print(first.exitcode, second.exitcode)
"""


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_only_its_parent_or_its_own_handler_ends_a_worker(tmp_path, method):
    program = tmp_path / "train.py"
    program.write_text(PROGRAM)
    result = subprocess.run([sys.executable, program, method], capture_output=True, text=True, timeout=150, check=False)
    assert (result.returncode, result.stdout) == (0, "0 0\n"), result.stderr
