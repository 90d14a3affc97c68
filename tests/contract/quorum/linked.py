"""Replicas on hosts of their own: ``python -m tests.contract.quorum.linked FOLDER NAMESPACE=ADDRESS ...``.

All are forked from this process, which has imported torch. Each writes a line for each step: the slots of the replicas
that have made it. They end when FOLDER has a file ``stop``. The store runs on the second host.
"""

from __future__ import annotations

import os
import sys
import time
import uuid
from pathlib import Path

import torch

from lmres.quorum.collectives import connector, gloo
from lmres.quorum.collectives.program_group import ProgramGroup
from lmres.quorum.collectives.states import JoiningQuorum, QuorumConfig
from lmres.quorum.endpoint import RankPlacement, create_quorum_session, leave_quorum
from lmres.quorum.epoch import HeldState
from lmres.rendezvous.protocol.records import RunKeys
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import bind_endpoint, start_server
from tests.e2e.kit.forked import enter_network

STORE = 1
PORT = 29_400


def train(folder: Path, slot: int, addresses: list[str]) -> None:
    server = None
    if slot == STORE:
        listener = bind_endpoint((addresses[STORE],), PORT)
        assert listener is not None
        server = start_server(listener, log_path=folder / "store.log")
    store = TcpStore((addresses[STORE], PORT), client_id=uuid.uuid4().hex)
    place = RankPlacement(slot=slot, rank=0, num_ranks=1, local_store=None)
    size = len(addresses)
    here = create_quorum_session(
        place, store, RunKeys(run="test"), addresses[slot], QuorumConfig(num_slots=size), timeout_s=2.0
    )
    here.join(JoiningQuorum(held_state=HeldState.IDENTICAL, min_replicas=size))
    group, step = ProgramGroup(None, slot, size, replicas=here), 0
    with open(folder / f"{slot}.steps", "w", buffering=1) as notes:
        ends = torch.zeros(1)
        while not ends:  # all together
            ends.fill_((folder / "stop").exists())
            group.allreduce([ends])
            group.barrier()
            step += 1
            here.on_step_boundary(step)
            notes.write(f"{' '.join(map(str, here.slots))}\n")
            time.sleep(0.01)
    leave_quorum(here)
    if server is not None:
        server.wait()  # it ends when no replica is left


def main(folder: Path, hosts: list[str]) -> None:
    gloo._LINK_TIMEOUT_S = connector.CONNECT_TIMEOUT_S = 2.0
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    pids = []
    for slot, host in enumerate(hosts):
        pid = os.fork()
        if not pid:
            log = os.open(folder / f"{slot}.log", os.O_CREAT | os.O_WRONLY)
            os.dup2(log, 1)
            os.dup2(log, 2)
            enter_network(host.partition("=")[0])
            train(folder, slot, [each.partition("=")[2] for each in hosts])
            sys.exit()
        pids.append(pid)
    print(*(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids))


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2:])
