"""``lmres lighthouse``: serve replicas that run under separate, plain torchruns. The flags are torchft's."""

import argparse
import signal
import sys

from lmres.cli.command import CommandOutput, between, file_to_read
from lmres.quorum.lighthouse.quorums import DEFAULT_PORT, MOST_MS
from lmres.system.auth import NO_SECRET
from lmres.system.daemon import allow_files

HELP = "serve replicas of lmres.quorum that plain torchruns start"
_ENDS = {signal.SIGINT, signal.SIGTERM}
_TIMES = (
    ("join_timeout_ms", 0, 60_000, "how long the others wait for a replica that lives but is not there yet"),
    ("quorum_tick_ms", 1, 100, "how often a quorum of LighthouseClient that cannot form yet is tried again"),
    ("heartbeat_timeout_ms", 1, 5000, "how long a replica may be silent before the others go on without it"),
)


def configure(parser: argparse.ArgumentParser) -> None:
    def add(name: str, **settings: object) -> None:
        parser.add_argument(*dict.fromkeys((f"--{name}", f"--{name.replace('_', '-')}")), **settings)  # type: ignore[arg-type]

    add("min_replicas", type=between(int, 1, 100_000), default=1, metavar="N", help="with fewer, training waits (1)")
    for name, least, default, meaning in _TIMES:
        add(name, type=between(int, least, MOST_MS, "ms"), default=default, metavar="MS", help=f"{meaning} ({default})")
    add("bind", default=f"[::]:{DEFAULT_PORT}", metavar="HOST:PORT", help="where to listen (%(default)s)")
    add("secret_file", type=file_to_read, metavar="FILE", help="serve only those that have it (see lmres secret)")


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    from lmres.quorum.lighthouse.server import LighthouseServer
    from lmres.store.tcp.server import MAX_CONNECTIONS

    allow_files(MAX_CONNECTIONS + 64)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, _ENDS)  # the threads inherit that
    try:
        times = {name: getattr(arguments, name) for name, *_ in _TIMES}
        server = LighthouseServer(arguments.bind, arguments.min_replicas, **times, secret_file=arguments.secret_file)
        if server.is_exposed:
            remedy = "run lmres secret FILE, copy the file to every host, and start it with --secret-file FILE"
            print(f"lmres: this lighthouse has no secret, so {NO_SECRET}. For the next one, {remedy}", file=sys.stderr)
        address, secret = server.address(), arguments.secret_file
        more = f" LMRES_QUORUM_CONF=secret_file={secret}" if secret else ""
        text = f"the lighthouse runs; start each replica with TORCHFT_LIGHTHOUSE={address}{more}"
        output.emit({"address": address}, text)
        signal.sigwait(_ENDS)
        server.shutdown()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    return 0
