"""A process without torch that answers requests for its stacks: ``inspected.py WHAT``. It prints its descriptor."""

import ctypes
import multiprocessing
import os
import pdb
import socket
import subprocess
import sys
import threading
import time

from lmres.adapters.detectors.watch.inspector import start_inspector


def in_thread(target):
    threading.Thread(target=target, daemon=True).start()


def recurse(depth):
    """Push and pop frames of many kinds as fast as possible."""
    if depth == 0:
        raise ValueError
    try:
        return sum(recurse(depth - 1) for _ in range(1))
    except ValueError:
        return eval(compile("depth", "<made>", "eval"))


def busy():
    while True:
        recurse(8)
        threading.Thread(target=int).start()


def busy_threads():
    sys.setswitchinterval(1e-4)
    in_thread(busy)
    in_thread(busy)
    busy()


def deadlock():
    threading.Event().wait()


def deadlock_with_a_far_timeout():
    threading.Event().wait(1e6)


def endless_sleep():
    time.sleep(1e6)


def own_socket():
    ends = socket.socketpair()
    ends[0].recv(1)


def short_sleep():
    time.sleep(300)


def timed_wait():
    threading.Event().wait(300)


def polling():
    while not threading.Event().wait(0.01):
        pass


def network():
    server = socket.create_server(("127.0.0.1", 0))
    socket.create_connection(server.getsockname()).recv(1)


def child():
    subprocess.run(["cat"], check=True)


def shared_lock():
    multiprocessing.get_context("fork").Semaphore(0).acquire()


def sleeping_thread():
    in_thread(short_sleep)
    deadlock()


def computing_child():
    code = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: pass"
    subprocess.Popen([sys.executable, "-Sc", code])
    deadlock()


def debugger():
    pdb.Pdb(stdout=open(os.devnull, "w")).set_trace()
    os._exit(0)


def post_mortem():
    try:
        recurse(0)
    except ValueError:
        sys.stdout = open(os.devnull, "w")
        pdb.post_mortem()


def holds_the_gil():
    ctypes.PyDLL(None).read(0, ctypes.create_string_buffer(1), 1)
    deadlock()


print(start_inspector(lambda: False), flush=True)
globals()[sys.argv[1]]()
