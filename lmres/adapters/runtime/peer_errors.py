"""Delays errors caused by a lost peer, in programs that would catch them and move on.

When a rank dies, collectives on the other ranks fail immediately. A hyperparameter sweep would record the trial as
failed, and a retry loop would rerun the setup, just before the agent stops the worker to resume that same training.
Delaying the error gives the agent time to stop the worker first.
"""

import time

from lmres.scout.evidence import was_closed_by_peer

DELAY_S = 30.0
"""How long an error is delayed. If no recovery has stopped the worker by then, the program receives the error."""
_should_delay = False


def delay_next() -> None:
    """Enable the delay for the next error that a lost peer causes."""
    global _should_delay
    _should_delay = True


def is_delay_due() -> bool:
    return _should_delay


def delay_if_peer_lost(error: RuntimeError) -> None:
    """Sleep for ``DELAY_S`` if a gloo peer closed its connection, at most once per call to ``delay_next``."""
    global _should_delay
    if _should_delay and "gloo" in str(error) and was_closed_by_peer(str(error)):
        _should_delay = False
        time.sleep(DELAY_S)
