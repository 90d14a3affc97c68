"""One replica of a training with a lighthouse: ``FOLDER SLOT``. It notes each step, and ends at a file ``stop``.

In a hand-over it comes to the places ``gives`` and ``loads``, and with a transport to ``sends`` and ``receives``. If it
finds a file ``hold PLACE``, it renames that to ``PLACE SLOT``, and waits until the file is gone.
"""

import contextlib
import faulthandler
import hashlib
import json
import logging
import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch

from lmres.quorum import Manager, ProcessGroupGloo, epoch
from lmres.quorum.checkpointing import HTTPTransport, PGTransport

out, slot = Path(sys.argv[1]), sys.argv[2]
timeout = timedelta(seconds=float(os.environ["TIMEOUT_S"]))
epoch.UNREACHABLE_TIMEOUT_S = timeout.total_seconds()
faulthandler.register(signal.SIGUSR1)
logging.basicConfig(format="%(asctime)s %(process)d %(message)s", level=os.environ.get("LOG_LEVEL", "INFO"))
weights = torch.zeros(int(os.environ.get("WEIGHTS", "16")))


def reach(place):
    held = out / f"{place} {slot}"
    with contextlib.suppress(FileNotFoundError):  # there is none, or another replica was faster
        (out / f"hold {place}").rename(held)
    while held.exists():
        time.sleep(0.01)


def state_dict():
    reach("gives")
    return {"weights": weights}


def load_state_dict(state):
    reach("loads")
    weights.copy_(state["weights"])


def holding(kind):
    class Holding(kind):
        def send_checkpoint(self, *args, **settings):
            reach("sends")
            super().send_checkpoint(*args, **settings)

        def recv_checkpoint(self, *args, **settings):
            reach("receives")
            return super().recv_checkpoint(*args, **settings)

    return Holding


pg = ProcessGroupGloo(timeout)
transports = {"http": holding(HTTPTransport)(timeout), "pg": holding(PGTransport)(pg, timeout)}
manager = Manager(
    pg,
    load_state_dict,
    state_dict,
    timeout=timeout,
    rank=0,
    world_size=1,
    lighthouse_addr=os.environ["LIGHTHOUSE"],
    replica_id=slot,
    hostname="127.0.0.1",
    checkpoint_transport=transports.get(os.environ.get("TRANSPORT", "")),
)
with open(out / f"{slot}.jsonl", "a", buffering=1) as notes:
    while True:
        began = time.monotonic()
        manager.start_quorum()
        gradient = torch.tensor([float((out / "stop").exists()), torch.rand(())])
        manager.allreduce(gradient).wait()
        if manager.should_commit():
            weights[:16] += gradient[1]
            digest = hashlib.sha256(weights[:16].numpy().tobytes()).hexdigest()[:12]
            note = {"step": manager.current_step(), "pid": os.getpid(), "digest": digest, "time": time.monotonic()}
            notes.write(json.dumps({**note, "began": began, "replicas": manager.num_participants()}) + "\n")
            if gradient[0]:
                break
        time.sleep(0.03)
manager.shutdown()
