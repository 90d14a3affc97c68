"""Two ranks of a replica on hosts of their own: ``python -m tests.contract.quorum.within_replica FOLDER HOST HOST``.

Each host is ``NAMESPACE=ADDRESS``. Twice, rank 1 expects a large tensor, and rank 0 prints that rank's pid, reads a
line, sends the tensor, and prints how that has ended.
"""

from __future__ import annotations

import os
import signal
import sys

import torch
import torch.distributed as dist

from lmres.quorum.collectives import gloo
from tests.e2e.kit.forked import enter_network

LINK_S = 1.0


def main(folder: str, hosts: list[str]) -> None:
    gloo._LINK_TIMEOUT_S = LINK_S
    pid = os.fork()
    rank = 0 if pid else 1
    namespace, _, gloo.local_address = hosts[rank].partition("=")
    enter_network(namespace)
    group = gloo.GlooGroup(dist.FileStore(f"{folder}/store", 2), rank, 2)
    group.tolerate_stopped_peers()
    tensor = torch.zeros(1 << 23)
    for _ in range(2):
        if rank == 1:
            group.wait([group.start("recv", [tensor], 0, 0), group.start("barrier")])
            continue
        group.wait([group.start("barrier")])
        print(pid, flush=True)
        input()
        try:
            group.wait([group.start("send", [tensor], 1, 0)])
            print("sent", flush=True)
        except gloo.GroupBroken:
            print("broken", flush=True)
    if pid:
        os.kill(pid, signal.SIGKILL)
    os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
