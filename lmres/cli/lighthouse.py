"""``lmres lighthouse``: coordinate replicas that are launched as separate jobs with plain torchrun.

The flags follow those of torchft's lighthouse.
"""

import argparse
import signal
import sys
from typing import Any

from lmres.cli.command import input_path, number_in_range
from lmres.cli.output import CommandOutput
from lmres.quorum.lighthouse.quorums import DEFAULT_PORT, MAX_SETTING_VALUE
from lmres.system.auth import NO_SECRET, NO_SECRET_WARNING
from lmres.system.daemon import raise_open_file_limit

_SHUTDOWN_SIGNALS = {signal.SIGINT, signal.SIGTERM}
_TIMING_OPTIONS = (
    ("join_timeout_ms", 0, 60_000, "how long the quorum waits for a replica that is alive but has not joined yet"),
    ("quorum_tick_ms", 1, 100, "interval between attempts to form a quorum requested through LighthouseClient"),
    ("heartbeat_timeout_ms", 1, 5000, "silence after which a replica is removed, unless its Manager has a shorter one"),
)


def configure(parser: argparse.ArgumentParser) -> None:
    def add_option(name: str, **settings: Any) -> None:
        flags = [f"--{name}"]
        if "_" in name:
            flags.append(f"--{name.replace('_', '-')}")
        parser.add_argument(*flags, **settings)

    add_option(
        "min_replicas",
        type=number_in_range(int, 1, 100_000),
        default=1,
        metavar="N",
        help="minimum number of replicas in a quorum; with fewer, training waits (default: 1)",
    )
    for name, minimum, default, description in _TIMING_OPTIONS:
        add_option(
            name,
            type=number_in_range(int, minimum, MAX_SETTING_VALUE, "ms"),
            default=default,
            metavar="MS",
            help=f"{description} (default: {default})",
        )
    add_option(
        "bind", default=f"[::]:{DEFAULT_PORT}", metavar="HOST:PORT", help="address to listen on (default: %(default)s)"
    )
    add_option(
        "secret_file",
        type=lambda text: NO_SECRET if text.lower() == NO_SECRET else input_path(text),
        metavar="FILE",
        help="accept only clients that have this shared secret (see lmres secret), or none (default: an automatic "
        "secret)",
    )


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    from lmres.quorum.lighthouse.server import LighthouseServer
    from lmres.store.tcp.server import MAX_OPEN_FILES

    raise_open_file_limit(MAX_OPEN_FILES)
    # Block the signals before the server starts, so that its threads inherit the mask and sigwait receives them.
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _SHUTDOWN_SIGNALS)
    try:
        timeouts = {name: getattr(arguments, name) for name, *_ in _TIMING_OPTIONS}
        server = LighthouseServer(arguments.bind, arguments.min_replicas, **timeouts, secret_file=arguments.secret_file)
        if server.is_exposed:
            exposure = "has no secret_file, so a replica on any host that reaches it can join, and read the model"
            if arguments.secret_file == NO_SECRET:
                exposure = f"has no secret, so {NO_SECRET_WARNING}"
            print(
                f"lmres: this lighthouse {exposure}. To secure future runs, run lmres secret FILE, "
                "copy the file to every host, and start the lighthouse with --secret-file FILE",
                file=sys.stderr,
            )

        address = server.address()
        text = f"lighthouse started; start each replica with TORCHFT_LIGHTHOUSE={address}"
        if arguments.secret_file not in (None, NO_SECRET):
            text += f" LMRES_QUORUM_CONF=secret_file={arguments.secret_file}"
        output.emit({"address": address}, text)

        signal.sigwait(_SHUTDOWN_SIGNALS)
        server.shutdown()
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
    return 0
