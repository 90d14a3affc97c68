"""Waits with short limits, in processes that a test stops: ``python -m tests.contract.quorum.suspended FOLDER``.

Two replicas are forked, with a store. Replica 0 waits for replica 1 in all ways at once, and creates ``waits`` in
FOLDER. Replica 1 answers only when FOLDER has a file ``go``. Each writes its results to ``SLOT.json``.
"""

from __future__ import annotations

import json
import os
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from lmres.drill.cluster import free_port, wait_until
from lmres.quorum.collectives import connector, gloo, torch_store, transport
from lmres.quorum.collectives.states import JoiningQuorum, QuorumConfig
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.endpoint import RankPlacement, create_quorum_session, leave_quorum
from lmres.quorum.epoch import HeldState
from lmres.rendezvous.protocol.records import RunKeys
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import bind_endpoint, start_server

HOST, ROOT = "127.0.0.1", "/lmres/test/"
LIMIT_S = 5.0


def replica(folder: Path, slot: int, port: int) -> dict[str, object]:
    store = TcpStore((HOST, port), client_id=uuid.uuid4().hex)
    link = gloo.GlooGroup(RunStore(store.clone(), f"{ROOT}link/"), slot, 2)
    place = RankPlacement(slot=slot, rank=0, num_ranks=1, local_store=None)
    here = create_quorum_session(place, store, RunKeys(run="test"), HOST, QuorumConfig(num_slots=2), timeout_s=LIMIT_S)
    keys = RunStore(store.clone(), f"{ROOT}keys/")
    connector.CONNECT_TIMEOUT_S = transport.STALL_TIMEOUT_S = LIMIT_S
    torch_store._REQUEST_TIMEOUT_MS = round(LIMIT_S * 1000)
    if slot == 0:
        here.join(JoiningQuorum(held_state=HeldState.IDENTICAL))
        keys.set("trains", "1")
    keys.wait(["trains"])
    here.membership.join() if slot else here.membership.wait_for_epoch(1)

    def entry() -> object:
        if slot:
            here.join(JoiningQuorum())
        while len(here.slots) < 2:
            here.on_step_boundary(here.step + 1)
            time.sleep(0.01)
        return here.slots

    def transfer() -> object:
        return transport.receive(link, 0) if slot else transport.send(link, 1, "state")

    def key() -> object:
        return keys.set("late", "1") if slot else RunStore(store.clone(), f"{ROOT}keys/", LIMIT_S).get("late").decode()

    if slot:
        while not (folder / "go").exists():
            time.sleep(0.01)
    with ThreadPoolExecutor() as pool:
        calls = {call.__name__: pool.submit(call) for call in (entry, transfer, key)}
        if slot == 0:
            wait_until("the connecting of the new epoch", lambda: gloo._connecting)
            (folder / "waits").touch()
    leave_quorum(here)
    return {name: call.result() for name, call in calls.items()}


def main(folder: Path) -> None:
    port = free_port()
    listener = bind_endpoint((HOST,), port)
    assert listener is not None
    start_server(listener, log_path=folder / "store.log")
    pids = []
    for slot in range(2):
        if not (pid := os.fork()):
            (folder / f"{slot}.json").write_text(json.dumps(replica(folder, slot, port)))
            os._exit(0)
        pids.append(pid)
    print(*(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids), flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
