"""Keep the error of a lost peer from a loop that would catch it and act on it.

When a rank dies, the collectives of the others fail at once. A sweep would record its trial as failed, and a retry loop
would run the setup again, just before the agent stops the worker to continue that same training. So in such a program
the error first waits for that stop.
"""

import time

from lmres.scout.evidence import was_closed_by_peer

DELAY_S = 30.0
"""After this time the program gets the error, because no recovery seems to be coming."""
_is_due = False


def delay_next() -> None:
    global _is_due
    _is_due = True


def before_raise(error: RuntimeError) -> None:
    """Wait for the agent if a peer has closed its connection, at most once."""
    global _is_due
    if _is_due and "gloo" in str(error) and was_closed_by_peer(str(error)):
        _is_due = False
        time.sleep(DELAY_S)
