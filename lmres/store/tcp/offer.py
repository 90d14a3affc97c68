"""An *offer*: an agent that lacks the store's secret tells the store which secrets it has.

The first agent of a run cannot know whether the other hosts can read its automatic secret. Until a second agent has
joined, its store therefore accepts an offer from another host, and the first agent then starts over with a secret that
both have, or with none (``lmres.rendezvous.agent.secret``). An offer replaces the handshake::

    client                                      server
    LMRES-OFFER FINGERPRINT...              ──▶
                                            ◀── "+" (try again soon) or "-" (the secret stays)
"""

import socket
from collections.abc import Iterable

from lmres.errors import StoreUnavailable
from lmres.store.api import ROOT
from lmres.system.auth import Secret

MAGIC = b"LMRES-OFFER "
ACCEPTED = b"+"
REFUSED = b"-"
MAX_BYTES = 512
KEY = f"{ROOT}/~offer/fingerprints"
"""The key under which the store keeps the offer that it has accepted."""
_TIMEOUT_S = 5.0


def fingerprint(secret: Secret) -> str:
    """Return a public value that identifies a secret."""
    return secret.digest(b"fingerprint").hex()[:32]


def send_offer(addresses: Iterable[str], port: int, secrets: Iterable[Secret]) -> bool:
    """Offer these secrets to a store, and return whether it has accepted. Raises StoreUnavailable without an answer."""
    message = MAGIC + " ".join(map(fingerprint, secrets)).encode()
    problem = "the connection was closed"
    for address in addresses:
        try:
            with socket.create_connection((address, port), _TIMEOUT_S) as connection:
                connection.sendall(message)
                if answer := connection.recv(1):
                    return answer == ACCEPTED
        except OSError as error:
            problem = str(error)
    raise StoreUnavailable(f"the store did not answer an offer of secrets: {problem}")
