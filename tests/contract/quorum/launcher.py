"""Starts replicas of a training program on this host, and kills some:
``python -m tests.contract.quorum.launcher METHOD OUT REPLICAS STEPS SLOT@STEP ...``.

METHOD is ``NAME.py`` for the unchanged program ``quorum_NAME.py``, ``sampled`` for ``sampled.py``, or
one of ``managed.py``.
All end after STEPS steps together, or when ``sampled.py`` has used its data. Killed replicas come back, unless
STAY_AWAY is set. All replicas are forked from this process, which has imported torch. Exit code 0: all have ended well.
"""

from __future__ import annotations

import atexit
import faulthandler
import os
import runpy
import select
import signal
import sys
import uuid
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch._dynamo  # optimizers import it, and then each replica would need seconds for that
from torch.distributed import distributed_c10d
from torch.multiprocessing.reductions import StorageWeakRef

from lmres.autoresume.replica import engine as replica_engine
from lmres.autoresume.replica.variable_store import VariableStore
from lmres.drill.cluster import free_port
from lmres.quorum.collectives import chunks, nccl, transport
from lmres.quorum.collectives.program_group import ProgramGroup, SetupResultCache
from lmres.quorum.collectives.states import QuorumConfig
from lmres.quorum.collectives.torch_store import RunStore
from lmres.quorum.endpoint import ENDPOINT_ENV, RankPlacement, create_quorum_session, leave_quorum
from lmres.quorum.healing import receiver
from lmres.quorum.healing.records import TrainingRecords
from lmres.quorum.healing.sender import HealSender
from lmres.quorum.transparent import interpose
from lmres.quorum.transparent.worker import _track_variables, configure_logging
from lmres.rendezvous.protocol.records import RunKeys
from lmres.store.tcp.client import TcpStore
from lmres.store.tcp.server import bind_endpoint, start_server
from lmres.system import linux
from tests.contract.quorum import managed, sampled
from tests.contract.quorum.communicator import CpuCommunicator
from tests.e2e.kit.forked_workers import end_with_parent

PAUSE_S = 0.01
PROGRAMS = Path(__file__).parents[2] / "e2e" / "programs"


def unchanged(program: Path, port: int, out: Path, slot: int, slots: int, *, is_new: bool) -> None:
    """Run ``program`` as a worker does. ``is_new``: the others have begun without this replica."""
    store = TcpStore(("127.0.0.1", port), client_id=uuid.uuid4().hex)
    place = RankPlacement(slot=slot, rank=0, num_ranks=1, local_store=None)
    rules = QuorumConfig(num_slots=slots, min_replicas=int(os.environ.get("LEAST", "1")))
    if os.environ.get("BACKEND") == "nccl":  # torch must not refuse it on a host without a GPU
        distributed_c10d.is_nccl_available = lambda: True
        distributed_c10d.ProcessGroupNCCL = SimpleNamespace(Options=SimpleNamespace)
        nccl.Communicator, rules = CpuCommunicator, replace(rules, nccl=nccl.NcclAvailability())
    replicas = create_quorum_session(place, store, RunKeys(run="test"), "127.0.0.1", rules, timeout_s=30.0)
    report: Any = SimpleNamespace(requested_pause_step=lambda: 0)
    report.report_protection_off = report.report_verified = report.report_restored = print
    report.report_resume_level = report.report_cannot_seek = print
    report.report_comparison_status = lambda reason, armed: print(reason)
    report.mark_progress = report.report_program_start = report.send = lambda *_, **__: None
    report.report_user_save = report.report_user_load = lambda *_, **__: None
    replica_engine.Reporter, replica_engine.fail_worker = lambda session: report, fail
    session: Any = SimpleNamespace(use_external_count=int, advance_to=int, set_attachment=id)  # also the counter
    engine = replica_engine.ReplicaEngine(None, 0, None, session, session)
    configure_logging(os.environ.get("LOG_LEVEL", "debug"))
    shared = RunStore(store.clone(), "/lmres/test/program/")
    first, records = (
        SetupResultCache(shared, slot, 1, is_joining=is_new),
        TrainingRecords(store, RunKeys(run="test"), 0),
    )
    variables = VariableStore(RunStore(store.clone(), "/lmres/test/program/"), replicas.threads.start, slot, slots)
    hooks = [_track_variables(engine, replicas, variables)] if os.environ.get("TRACKS_VARIABLES") else []
    HealSender(engine, replicas, records, first, boundary_hooks=hooks)
    received: list[StorageWeakRef] = []

    def allocate_and_note(size: int) -> torch.Tensor:
        state = transport.allocate_prefaulted(size)
        received.append(StorageWeakRef(state.untyped_storage()))
        return state

    receiver.allocate_prefaulted = allocate_and_note
    # Otherwise the whole state would be copied out of that memory.
    transport.SMALL_TENSOR_BYTES = chunks.SMALL_TENSOR_BYTES = 1 << 16
    joining = receiver.HealReceiver(engine, replicas, records, first)
    joining.join_running_quorum() if is_new else joining.join_initial_quorum()
    ProgramGroup.set_defaults(replicas, first, None)
    interpose.install(engine, shared, slot, slots)
    atexit.register(leave_quorum, replicas)
    os.environ["RANK"] = str(slot)
    sys.argv = [str(program), str(out), str(PAUSE_S)]
    runpy.run_path(str(program), run_name="__main__")
    assert all(state.expired() for state in received), "the state of another replica must not stay in memory"


def fail(session: object, kind: str, error: str, hint: str = "") -> None:
    print(error, flush=True)
    os._exit(3)


def start(method: str, port: int, out: Path, slot: int, slots: int, steps: int, *, is_new: bool = False) -> int:
    """Fork one replica and return its pid."""
    pid = os.fork()
    if pid:
        return pid
    end_with_parent()
    log = os.open(out / f"{slot}.log", os.O_CREAT | os.O_APPEND | os.O_WRONLY)
    os.dup2(log, 1)
    os.dup2(log, 2)
    faulthandler.register(signal.SIGUSR1, all_threads=True)
    torch.set_num_threads(1)
    if method.endswith(".py"):
        unchanged(PROGRAMS / f"quorum_{method}", port, out, slot, slots, is_new=is_new)
    elif method == "sampled":
        sampled.main(out, slot, slots, PAUSE_S)
    else:
        managed.main(method, out, slot, slots, steps, PAUSE_S)
    sys.exit(0)


def steps_of(out: Path, slot: int, pid: int | None = None) -> int:
    """Return how many steps a slot has made, or only this process."""
    notes = out / f"{slot}.jsonl"
    lines = notes.read_text().splitlines() if notes.exists() else []
    return len(lines) if pid is None else sum(f'"pid": {pid},' in line for line in lines)


def main(method: str, out: Path, slots: int, steps: int, kills: list[str]) -> int:
    due = {int(slot): int(step) for slot, _, step in (kill.partition("@") for kill in kills)}
    port, server = free_port(), None
    if method.endswith(".py"):
        listener = bind_endpoint(("127.0.0.1",), port)
        assert listener is not None
        server = start_server(listener, log_path=out / "store.log")
    else:  # the replicas start the store
        os.environ[ENDPOINT_ENV] = f"127.0.0.1:{port}"
    live = {}
    for slot in range(slots):
        pid = start(method, port, out, slot, slots, steps)
        live[linux.pidfd_open(pid)] = slot, pid
    statuses, deaths = [], len(kills)
    while live:
        for fd in select.select(list(live), [], [], 0.005)[0]:
            slot, pid = live.pop(fd)
            os.close(fd)
            status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            statuses.append(status)
            if status not in (0, -signal.SIGKILL):  # the others would wait for it
                for _, other in live.values():
                    os.kill(other, signal.SIGKILL)
                due.clear()
                live.clear()
                break
            if status == -signal.SIGKILL and not os.environ.get("STAY_AWAY"):
                pid = start(method, port, out, slot, slots, steps, is_new=True)
                live[linux.pidfd_open(pid)] = slot, pid
        are_dead = not due and statuses.count(-signal.SIGKILL) >= deaths
        if are_dead and all(steps_of(out, slot, pid) >= steps for slot, pid in live.values()):
            (out / "stop").touch()
        for slot, pid in live.values():
            if slot in due and steps_of(out, slot) >= due[slot]:
                del due[slot]
                os.kill(pid, signal.SIGKILL)
    if server is not None:
        server.kill()  # it ignores SIGTERM
        server.wait()
    print(f"exit codes: {sorted(statuses)}; kills that did not happen: {due}")
    return int(bool(due) or sorted(statuses) != [-signal.SIGKILL] * deaths + [0] * (len(statuses) - deaths))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), sys.argv[5:]))
