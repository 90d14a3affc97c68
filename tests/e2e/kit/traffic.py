"""Record what the ``separate_hosts`` of a test send to each other, to show what is readable on their network."""

import base64
import contextlib
import subprocess
import sys
from collections.abc import Iterator

from tests.e2e.kit.separate_hosts import Site

_RECORDER = """
import socket, sys
tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
tap.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 24)
with open(sys.argv[1], "wb", buffering=0) as file:
    print("ready", flush=True)
    while True:
        packet, (_, _, direction, *_) = tap.recvfrom(1 << 17)
        if direction != socket.PACKET_OUTGOING:
            file.write(packet)
"""


@contextlib.contextmanager
def recorded_traffic(site: Site) -> Iterator[bytearray]:
    """Yield a buffer that holds all packets which have passed the site's own switch, once the block has ended."""
    path = site.folder / "traffic"
    traffic = bytearray()
    command = site.at_switch(sys.executable, "-S", "-c", _RECORDER, str(path))
    with subprocess.Popen(command, stdout=subprocess.PIPE) as recorder:
        try:
            assert recorder.stdout.readline() == b"ready\n"
            yield traffic
        finally:
            recorder.kill()
    traffic += path.read_bytes()


def encodings_of(text: bytes) -> list[bytes]:
    """Return the text itself, and what every base64 encoding that contains it has in common, for each alignment."""
    return [text, *(base64.b64encode(text[skipped:])[:-4] for skipped in range(3))]
