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
    socket_stat = None
    with contextlib.suppress(OSError):
        socket_stat = path.stat()

    def log_exception(error: BaseException) -> None:
        log("".join(traceback.format_exception(error))[-MAX_LOG_LINE:])

    def emit(event: vault_events.VaultEvent) -> None:
        server.emit(event)

    def changed() -> None:
        core.changed()

    def measure_memory(held_bytes: int) -> MemoryRoom:
        workers = services.worker_processes.copy()  # other threads call this too
        below_peaks = [max(0, below_peak_bytes(pid) - restored_bytes) for pid, restored_bytes in workers.items()]
        return host_room(held_bytes, services.options.memory_limit_fraction, below_peaks)

    loop = EventLoop(log_exception)
    cores = len(os.sched_getaffinity(0))
    services = Services(
        options=options,
        secret=read_secret(options.secret_file),
        loop=loop,
        connecting=Threads(loop, "connect", _CONNECTING),
        memory=SegmentPool(measure_memory),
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
    part_server = _serve_parts(services)
    core = VaultCore(services, parts_port=part_server.port)
    server = Reception(services, core, private=private, control=control, parts_port=part_server.port)

    if isinstance(private.getsockname(), str):  # else it has no file from the start
        _listen_on_abstract_address(loop, server, path)
    _start_periodic_checks(services, core, server)
    _host, port, *_ = control.getsockname()
    log(f"started the vault of {options.node_id} for run {options.run_id}: process {os.getpid()}, port {port}")

    # The loaded modules stay for good, so the garbage collector need not check them again.
    gc.collect()
    gc.freeze()
    loop.run()

    with contextlib.suppress(OSError):
        # The socket file may belong to another vault by now.
        if socket_stat is not None and os.path.samestat(path.stat(), socket_stat):
            path.unlink()
    server.close()
    core.close()
    part_server.close()
    services.writing.join(_WRITER_S)
    log("the vault process is exiting")


def _listen_on_abstract_address(loop: EventLoop, reception: Reception, path: Path) -> None:
    try:
        reception.accept_at(unix.listen_without_file(path))
    except OSError:  # the vault before this one has not ended yet
        loop.at_tick(lambda: _listen_on_abstract_address(loop, reception, path))


def _start_periodic_checks(services: Services, core: VaultCore, reception: Reception) -> None:
    loop = services.loop

    def check_agent() -> None:
        absent_s = reception.away_s
        if absent_s > _LEAVE_S:
            core.leave_group()
        if absent_s > services.options.linger_s or (absent_s > _ALONE_S and not reception.visited):
            log(f"no agent for {absent_s:.1f} s; shutting down the vault process")
            loop.stop()
        loop.at_tick(check_agent)

    def check_memory() -> None:
        core.allocator.yield_to_workers()
        loop.at_tick(check_memory)

    check_agent()
    check_memory()


def _serve_parts(services: Services) -> PartServer:
    """Serve the parts at the vault's address, and at the same port of its address for copies. Raises OSError."""
    options = services.options
    copy_listener = None
    listener = listen(options.address, options.ports)
    for _ in range(_PORT_TRIES):
        host, port = listener.getsockname()[:2]
        if options.copy_address is None or host in (options.copy_address, "0.0.0.0", "::"):
            break
        try:
            copy_listener = listen_on(options.copy_address, (port, port))
            break
        except OSError as error:  # the port may be in use there. If none is free, other vaults report the detour
            log(f"failed to listen on {options.copy_address} port {port} (checkpoint.copy_network): {error}")
            listener.close()
            listener = listen(options.address, options.ports)

    server = PartServer(
        services.contents, listener, run_id=options.run_id, secret=services.secret, log=log, rate=services.copy_rate
    )
    if copy_listener is not None:
        server.accept_at(copy_listener)
    return server


def main(argv: list[str]) -> None:
    # The event loop must run soon when it is needed, while the other threads move bytes.
    sys.setswitchinterval(_SWITCH_S)
    listener_fd, socket_path, options_json = argv[:3]
    listener = begin(int(listener_fd), files=_WANTED_FILES)
    try:
        serve(msgspec.json.decode(options_json, type=VaultOptions), listener, Path(socket_path))
    except BaseException:
        log(traceback.format_exc())
        raise
    finally:
        # Do not wait for threads that wait for another vault or a disk.
        os._exit(0)


if __name__ == "__main__":
    main(sys.argv[1:])
