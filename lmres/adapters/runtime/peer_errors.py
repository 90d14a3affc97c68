"""Keep the error of a lost peer from a loop that would catch it and act on it.

When a rank dies, the collectives of the others fail at once. A sweep would record its trial as failed, and a retry loop
would run the setup again, just before the agent stops the worker to continue that same training. So in such a program
the error first waits for that stop.
"""

import time

from lmres.scout.evidence import was_closed_by_peer

DELAY_S = 30.0
"""After this time the program gets the error, because no recovery seems to be coming."""
_should_delay = False


def delay_next() -> None:
    global _should_delay
    _should_delay = True


def delay_if_peer_lost(error: RuntimeError) -> None:
    """Wait for the agent if a peer has closed its connection, at most once."""
    global _should_delay
    if _should_delay and "gloo" in str(error) and was_closed_by_peer(str(error)):
        _should_delay = False
        time.sleep(DELAY_S)
