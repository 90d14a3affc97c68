"""DDP training in which one rank pauses or hangs: ``pausing.py HOW [RANK]``.

A hang comes in step 24 of the first workers, or at the end of their first epoch. A pause comes in the steps
``PAUSE_AT`` of all workers, and takes ``PAUSE_S``. ``SETUP_S`` delays the start.
"""

import concurrent.futures
import ctypes
import os
import signal
import socket
import subprocess
import sys
import threading
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "..", "state"))

import torch
import torch.distributed as dist
from common import Rows, finish, net, pace
from torch import nn
from torch.utils.data import DataLoader

HOW = sys.argv[1]
IS_CHOSEN = os.environ["RANK"] == (sys.argv[2] if len(sys.argv) > 2 else "1")
EPOCHS, BATCHES, HANG_STEP = int(os.environ.get("EPOCHS", "4")), 12, 24
PAUSE_S = float(os.environ.get("PAUSE_S", "0"))
PAUSE_AT = [int(word) for word in os.environ.get("PAUSE_AT", "").split()]
LOCK = threading.Lock()
LIBC = ctypes.CDLL(None)


def hangs(how):
    return how == HOW and IS_CHOSEN and os.environ["LMRES_GENERATION"] == "1"


def pause_s(how, step):
    return PAUSE_S if HOW in (how, "everything") and IS_CHOSEN and step in PAUSE_AT else 0


def take_a_lock_twice():
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


class Samples(Rows):
    def __init__(self, name):
        super().__init__(4 * BATCHES)
        self.name = name

    def __getitem__(self, index):
        if index == 4 * (BATCHES - 1) and hangs(self.name):
            take_a_lock_twice()
        if index == 4 * (BATCHES - 1) and HOW == "retries" and IS_CHOSEN:
            for attempt in range(int(PAUSE_S) // 5):
                print(f"download failed, attempt {attempt}", flush=True)
                time.sleep(5)
        return self.x[index], self.y[index]


def serve(listener):
    """Echo each request, but not the one that asks for no answer."""
    connection, _ = listener.accept()
    while request := connection.recv(1):
        if request != b"!":
            connection.sendall(request)


def connect():
    if HOW != "read":
        return None
    listener = socket.create_server(("127.0.0.1", 0))
    if os.fork() == 0:
        serve(listener)
        os._exit(0)
    return socket.create_connection(listener.getsockname())


def ask_server(connection, step):
    connection.sendall(b"!" if step == HANG_STEP and hangs("read") else b"?")
    connection.recv(1)


def sleep_in_native_thread(seconds):
    """Return a semaphore that a thread without Python frames posts after ``seconds``."""
    timer, semaphore = ctypes.c_void_p(), ctypes.create_string_buffer(64)
    LIBC.sem_init(semaphore, 0, 0)
    post = ctypes.cast(LIBC.sem_post, ctypes.c_void_p).value
    event = (ctypes.c_long * 8)(ctypes.addressof(semaphore), 2 << 32, post)  # a sigevent with SIGEV_THREAD
    LIBC.timer_create(time.CLOCK_MONOTONIC, event, ctypes.byref(timer))
    LIBC.timer_settime(timer, 0, (ctypes.c_long * 4)(0, 0, int(seconds), 1), None)
    return semaphore


def rare_work(step):
    if seconds := pause_s("sleep", step):
        time.sleep(seconds)
    if seconds := pause_s("subprocess", step):
        subprocess.run(["sleep", str(seconds)], check=True)
    if seconds := pause_s("upload", step):
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            pool.submit(time.sleep, seconds).result()
    if seconds := pause_s("native", step):
        LIBC.sem_wait(sleep_in_native_thread(seconds))
    if seconds := pause_s("compile", step):
        end_s = time.monotonic() + seconds
        while time.monotonic() < end_s:
            sum(range(1000))


def log_step(step):
    if step == HANG_STEP and hangs("lock"):
        LOCK.acquire()
    if step == HANG_STEP and hangs("stop"):
        os.kill(os.getpid(), signal.SIGSTOP)
    if HOW == "alarm" and (seconds := pause_s("alarm", step)):  # nothing shows that a signal will release the lock
        LOCK.acquire()
        signal.setitimer(signal.ITIMER_REAL, seconds)
    with LOCK:
        if step == HANG_STEP and hangs("relock"):
            LOCK.acquire()
        pace(step)


def evaluate(model, loader):
    if hangs("epoch"):
        take_a_lock_twice()
    with torch.no_grad():
        return sum(model(x).sum().item() for x, _ in loader)


def main():
    time.sleep(float(os.environ.get("SETUP_S", "0")))
    signal.signal(signal.SIGALRM, lambda *_: LOCK.release())
    connection = connect()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.parallel.DistributedDataParallel(nn.Sequential(net()[0], net()[4]))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    workers = {"num_workers": 2 * (HOW in ("training", "validation", "retries"))}
    if workers["num_workers"]:
        workers["multiprocessing_context"] = os.environ.get("START_METHOD", "fork")
    training, validation = (DataLoader(Samples(name), batch_size=4, **workers) for name in ("training", "validation"))
    step = 0
    for _ in range(EPOCHS):
        for x, y in training:
            step += 1
            if connection is not None:
                ask_server(connection, step)
            nn.functional.cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
            log_step(step)
            rare_work(step)
        if HOW in ("validation", "epoch"):
            evaluate(model.module, validation)
    dist.barrier()
    finish(model.module, optimizer)


if __name__ == "__main__":
    main()
