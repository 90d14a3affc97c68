"""The vault process: it keeps the snapshots of its host's ranks, and copies of those of other hosts.

Rules:

1. The process ends when its agent asks for it, or after ``linger_s`` without an agent. Without an agent it ends after a
   few seconds if no other vault with an agent is connected, since the run is over then. It never ends because a worker
   or its parent dies. It ignores the signals that end the processes of a terminal or a job, because the agent gets them
   too. SIGKILL always works.
2. It has its own session and descriptors, and runs no code of the training program.
3. Only the time in which the event loop really ran counts. So a vault that was stopped does not take others for silent.

    python -m lmres.gemini.vault.main FD PATH OPTIONS    (started by ``client.agent.Vault.start``)
"""

import contextlib
import gc
import os
import socket
import sys
import traceback
from pathlib import Path

import msgspec

from lmres.gemini import vault_events
from lmres.gemini.memory import PartIndex, SegmentPool, host_room
from lmres.gemini.protocol.limits import MemoryRoom
from lmres.gemini.protocol.messages import VaultOptions
from lmres.gemini.vault.copy_rate import CopyRate
from lmres.gemini.vault.core import VaultCore
from lmres.gemini.vault.reception import Reception, listen
from lmres.gemini.vault.replication.transfer import PartServer
from lmres.gemini.vault.services import Services
from lmres.gemini.wire import unix
from lmres.gemini.wire.loop import EventLoop, Threads
from lmres.system.auth import read_secret
from lmres.system.daemon import MAX_LOG_LINE, begin, log
from lmres.system.listen import listen_on
from lmres.system.process_memory import below_peak_bytes

_LEAVE_S = 2.0
_ALONE_S = 4.0
_SWITCH_S = 0.0005
_WRITER_S = 1.0  # so that incomplete files can be removed
_CONNECTING = 4  # a vault has links to the coordinator and to the holders of its copies
_TOUCHING = 8
_MOVING = 8  # one for each rank of a usual host
_WANTED_FILES = 16384
_PORT_TRIES = 8


def serve(options: VaultOptions, private: socket.socket, path: Path) -> None:
    """Run until the vault is no longer needed. ``path``: the socket's file, which is removed at the end."""
    file = None
    with contextlib.suppress(OSError):
        file = path.stat()
    loop = EventLoop(lambda error: log("".join(traceback.format_exception(error))[-MAX_LOG_LINE:]))
    cores = len(os.sched_getaffinity(0))

    def emit(event: vault_events.VaultEvent) -> None:
        reception.emit(event)

    def changed() -> None:
        core.changed()

    def room(held: int) -> MemoryRoom:
        workers = services.worker_processes.copy()  # other threads call this too
        below_peaks = [max(0, below_peak_bytes(pid) - restored) for pid, restored in workers.items()]
        return host_room(held, services.options.memory_limit_fraction, below_peaks)

    services = Services(
        options=options,
        secret=read_secret(options.secret_file),
        loop=loop,
        connecting=Threads(loop, "connect", _CONNECTING),
        memory=SegmentPool(room),
        contents=PartIndex(),
        hashing=Threads(loop, "hash", max(1, min(_MOVING, cores // 2)), low_priority=True),
        touching=Threads(loop, "touch", max(2, min(_TOUCHING, cores))),
        pulling=Threads(loop, "pull", max(4, min(_MOVING, cores // 4)), low_priority=True),
        restoring=Threads(loop, "restore", 8),
        restoring_own=Threads(loop, "restore-own", 4),
        scanning=Threads(loop, "scan", 1),
        writing=Threads(loop, "write", 3, low_priority=True),  # a job, a removal and a mark
        emit=emit,
        changed=changed,
        log=log,
        copy_rate=CopyRate(options.copy_bytes_per_s),
    )
    control = listen(options.address, options.ports)
    parts = _serve_parts(services)
    core = VaultCore(services, parts_port=parts.port)
    reception = Reception(services, core, private=private, control=control, parts_port=parts.port)

    def check_agent() -> None:
        away_s = reception.away_s
        if away_s > _LEAVE_S:
            core.leave_group()
        if away_s > services.options.linger_s or (away_s > _ALONE_S and not reception.visited):
            log(f"no agent for {away_s:.1f} s: the vault process ends")
            loop.stop()
        loop.at_tick(check_agent)

    def check_memory() -> None:
        core.allocator.yield_to_workers()
        loop.at_tick(check_memory)

    def listen_without_file() -> None:
        try:
            reception.accept_at(unix.listen_without_file(path))
        except OSError:  # the vault before this one has not ended yet
            loop.at_tick(listen_without_file)

    if isinstance(private.getsockname(), str):  # else it has no file from the start
        listen_without_file()
    check_agent()
    check_memory()
    log(f"vault of {options.node_id} for run {options.run_id}: process {os.getpid()}, port {control.getsockname()[1]}")
    # The loaded modules stay for good, so the garbage collector need not check them again.
    gc.collect()
    gc.freeze()
    loop.run()
    with contextlib.suppress(OSError):
        if file is not None and os.path.samestat(path.stat(), file):  # it may belong to another vault by now
            path.unlink()
    reception.close()
    core.close()
    parts.close()
    services.writing.join(_WRITER_S)
    log("the vault process ends")


def _serve_parts(services: Services) -> PartServer:
    """Serve the parts at the vault's address, and at the same port of its address for copies. Raises OSError."""
    options = services.options
    second = None
    first = listen(options.address, options.ports)
    for _ in range(_PORT_TRIES):
        host, port = first.getsockname()[:2]
        if options.copy_address is None or host in (options.copy_address, "0.0.0.0", "::"):
            break
        try:
            second = listen_on(options.copy_address, (port, port))
            break
        except OSError as error:  # the port may be in use there. If none is free, other vaults report the detour
            log(f"cannot listen at {options.copy_address} port {port}: {error}")
            first.close()
            first = listen(options.address, options.ports)
    run_id = options.run_id
    secret = services.secret
    parts = PartServer(services.contents, first, run_id=run_id, secret=secret, log=log, rate=services.copy_rate)
    if second is not None:
        parts.accept_at(second)
    return parts


def main(argv: list[str]) -> None:
    # The event loop must run soon when it is needed, while the other threads move bytes.
    sys.setswitchinterval(_SWITCH_S)
    private = begin(int(argv[0]), files=_WANTED_FILES)
    try:
        serve(msgspec.json.decode(argv[2], type=VaultOptions), private, Path(argv[1]))
    except BaseException:
        log(traceback.format_exc())
        raise
    finally:
        # Do not wait for threads that wait for another vault or a disk.
        os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
