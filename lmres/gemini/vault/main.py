"""Entry point of the vault process, which holds the snapshots of its host's ranks and peer copies for other hosts.

1. The process exits when its agent requests it, or after ``linger_s`` without an agent. If no other vault with an agent
   is connected either, the run is over, and the process exits after a few seconds. It survives the death of any worker
   and of its parent. It ignores the termination signals of terminals and schedulers, because the agent receives them
   too. SIGKILL always works.
2. The process has its own session and file descriptors, and runs no code of the training program.
3. Liveness timeouts count only the time in which the event loop ran, so that a vault that was suspended does not
   mistake its peers for dead.

``client.agent.Vault.start`` launches the process as::

    python -m lmres.gemini.vault.main FD PATH OPTIONS
"""

import contextlib
import gc
import os
import socket
import sys
import traceback
from functools import partial
from pathlib import Path

import msgspec

from lmres.gemini import vault_events
from lmres.gemini.memory import PartIndex, SegmentPool, measure_headroom
from lmres.gemini.protocol.limits import VaultHeadroom
from lmres.gemini.protocol.messages import VaultOptions
from lmres.gemini.vault import file_server
from lmres.gemini.vault.copy_rate import CopyRateLimiter
from lmres.gemini.vault.core import VaultCore
from lmres.gemini.vault.link_table import LinkTable
from lmres.gemini.vault.replication.transfer import PartServer
from lmres.gemini.vault.server import VaultServer, listen
from lmres.gemini.vault.services import VaultServices
from lmres.gemini.wire import unix
from lmres.gemini.wire.loop import EventLoop, LoopExecutor
from lmres.system.auth import read_secret
from lmres.system.daemon import MAX_LOG_LINE, init_daemon, log
from lmres.system.listen import listen_on, wildcard_for
from lmres.system.process_memory import below_peak_bytes

_LEAVE_GROUP_AFTER_S = 2.0
_ISOLATED_EXIT_AFTER_S = 4.0
_GIL_SWITCH_INTERVAL_S = 0.0005
_WRITER_JOIN_TIMEOUT_S = 1.0  # gives a cancelled write time to remove its incomplete files
_CONNECT_THREADS = 4  # for the links to the coordinator and to the holders of peer copies
_MAX_PREFAULT_THREADS = 8
_MAX_DATA_THREADS = 8  # one per rank on a typical host
_OPEN_FILE_LIMIT = 16384
_MAX_PORT_ATTEMPTS = 8


def serve(options: VaultOptions, unix_listener: socket.socket, path: Path) -> None:
    """Assemble the vault and run its event loop until the vault is no longer needed.

    Args:
        options: The initial settings.
        unix_listener: The listening socket for the agent and the local workers.
        path: The file of that socket, which is removed on exit.
    """
    socket_stat = None
    with contextlib.suppress(OSError):
        socket_stat = path.stat()

    def log_exception(error: BaseException) -> None:
        log("".join(traceback.format_exception(error))[-MAX_LOG_LINE:])

    def emit(event: vault_events.VaultEvent) -> None:
        server.emit(event)

    def report_link_problem(reason: str) -> None:
        loop.call_soon(partial(emit, vault_events.CopyNetworkFailed(reason=reason)))

    def changed() -> None:
        core.on_changed()

    def measure_memory(held_bytes: int) -> VaultHeadroom:
        workers = services.restored_bytes_by_pid.copy()  # copied, because this function also runs on other threads
        below_peaks = [max(0, below_peak_bytes(pid) - restored_bytes) for pid, restored_bytes in workers.items()]
        return measure_headroom(held_bytes, services.options.memory_limit_fraction, below_peaks)

    loop = EventLoop(log_exception)
    cores = len(os.sched_getaffinity(0))
    services = VaultServices(
        options=options,
        secret=read_secret(options.secret_file),
        loop=loop,
        connect_executor=LoopExecutor(loop, "connect", _CONNECT_THREADS),
        memory=SegmentPool(measure_memory),
        part_index=PartIndex(),
        hash_executor=LoopExecutor(loop, "hash", max(1, min(_MAX_DATA_THREADS, cores // 2)), low_priority=True),
        prefault_executor=LoopExecutor(loop, "touch", max(2, min(_MAX_PREFAULT_THREADS, cores))),
        pull_executor=LoopExecutor(loop, "pull", max(4, min(_MAX_DATA_THREADS, cores // 4)), low_priority=True),
        restore_executor=LoopExecutor(loop, "restore", 8),
        local_part_executor=LoopExecutor(loop, "restore-own", 4),
        scan_executor=LoopExecutor(loop, "scan", 1),
        write_executor=LoopExecutor(loop, "write", 3, low_priority=True),  # a write, a deletion and a marker
        emit=emit,
        notify_changed=changed,
        log=log,
        rate_limiter=CopyRateLimiter(options.copy_bytes_per_s),
        links=LinkTable(report_link_problem),
    )
    control = listen(options.address, options.ports)
    part_server = _start_part_server(services)
    core = VaultCore(services, parts_port=part_server.port)
    server = VaultServer(
        services, core, unix_listener=unix_listener, control_listener=control, parts_port=part_server.port
    )

    if isinstance(unix_listener.getsockname(), str):  # otherwise the listener already has the abstract address
        _listen_on_abstract_address(loop, server, path)
    _start_periodic_checks(services, core, server)
    _host, port, *_ = control.getsockname()
    log(f"started the vault of {options.node_id} for run {options.run_id}: process {os.getpid()}, port {port}")

    # The loaded modules live as long as the process, so exclude them from future garbage collections.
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
    services.write_executor.join(_WRITER_JOIN_TIMEOUT_S)
    log("the vault process is exiting")
    services.memory.free_all(threads=cores)


def _listen_on_abstract_address(loop: EventLoop, server: VaultServer, path: Path) -> None:
    """Also accept local clients on the abstract address of ``path``, retrying every second until it is free."""
    try:
        server.add_listener(unix.listen_abstract(path))
    except OSError:  # the previous vault has not exited yet
        loop.call_at_next_tick(lambda: _listen_on_abstract_address(loop, server, path))


def _start_periodic_checks(services: VaultServices, core: VaultCore, server: VaultServer) -> None:
    """Check once per second whether the agent is gone and whether the host is running out of memory."""
    loop = services.loop

    def check_agent() -> None:
        absent_s = server.agent_absent_s
        if absent_s > _LEAVE_GROUP_AFTER_S:
            core.leave_group()
        if absent_s > services.options.linger_s or (
            absent_s > _ISOLATED_EXIT_AFTER_S and not server.has_connected_peers
        ):
            log(f"no agent for {absent_s:.1f} s; shutting down the vault process")
            loop.stop()
        loop.call_at_next_tick(check_agent)

    def check_memory() -> None:
        core.allocator.relieve_memory_pressure()
        loop.call_at_next_tick(check_memory)

    check_agent()
    check_memory()


def _start_part_server(services: VaultServices) -> PartServer:
    """Start serving snapshot parts on the vault's main address, and on the same port at its further addresses.

    Raises:
        OSError: If no port is available on the main address.
    """
    options = services.options
    copy_listener = None
    listener = listen(wildcard_for(options.address) if options.other_addresses else options.address, options.ports)
    for _ in range(_MAX_PORT_ATTEMPTS):
        host, port = listener.getsockname()[:2]
        if options.copy_address is None or host in (options.copy_address, "0.0.0.0", "::"):
            break
        try:
            copy_listener = listen_on(options.copy_address, (port, port))
            break
        except OSError as error:
            # The port may be taken in the copy network. If all attempts fail, the peers fall back to the main address
            # and report that.
            log(f"failed to listen on {options.copy_address} port {port} (checkpoint.copy_network): {error}")
            listener.close()
            listener = listen(options.address, options.ports)

    server = PartServer(
        services.part_index,
        listener,
        run_id=options.run_id,
        address=options.address,
        secret=services.secret,
        log=log,
        rate_limiter=services.rate_limiter,
        open_file=partial(file_server.open_part, services.options),
    )
    if copy_listener is not None:
        server.add_listener(copy_listener)
    return server


def main(argv: list[str]) -> None:
    """Run the vault with the arguments ``FD PATH OPTIONS``, and exit the process."""
    # Let the event loop acquire the GIL quickly while other threads are moving data.
    sys.setswitchinterval(_GIL_SWITCH_INTERVAL_S)
    listener_fd, socket_path, options_json = argv[:3]
    listener = init_daemon(int(listener_fd), max_open_files=_OPEN_FILE_LIMIT)
    exit_code = 1
    try:
        serve(msgspec.json.decode(options_json, type=VaultOptions), listener, Path(socket_path))
        exit_code = 0
    except BaseException:
        log(traceback.format_exc())
        raise
    finally:
        # Exit without joining threads, which may be blocked on another vault or on a disk.
        os._exit(exit_code)


if __name__ == "__main__":
    main(sys.argv[1:])
