"""Get the run's secret from a store that hands it out.

A process first tries the secrets that it can read. The handshake is the probe of what its host shares with the first
host. If no secret fits, an agent asks the store, which ``lmres.store.tcp.admission`` decides. A command gives up.
"""

import contextlib
import math
import time
from collections.abc import Iterable

from lmres.errors import StoreSecretMismatch, StoreUnavailable
from lmres.store.run_secret import describe_mismatch
from lmres.store.tcp.admission import Refusal
from lmres.store.tcp.client import TcpStore
from lmres.system.auth import Secret
from lmres.system.user_secret import is_run_secret_copy

REFUSAL_TIMEOUTS_S = {
    Refusal.AGENT_HOST: 35.0,  # the store notices a dead host within 30 s
    Refusal.FULL: 35.0,
    Refusal.UNLISTED: 35.0,  # a name server may keep a replaced pod's old address for 30 s
    Refusal.NOT_NEEDED: math.inf,
}
"""How long an agent repeats a refused request for the secret."""
_VACANCY_REPORT_S = 20.0
"""How long after the first decider's lease has expired its successor may report the vacant place."""
_SAME_HOST = "an agent of the run is on this host, but belongs to another user or has another home"
_REFUSAL_REASONS = {
    Refusal.STORE_HOST: _SAME_HOST,
    Refusal.AGENT_HOST: _SAME_HOST,
    Refusal.UNLISTED: "no host of the scheduler's job has the address of this host",
    Refusal.NOT_NEEDED: "the run's hosts share a secret that this host cannot read, and it would only be a standby",
    Refusal.FULL: "the run already has all its hosts",
}


class NotAdmitted(StoreSecretMismatch):
    """This process has none of the run's secrets, and the store has refused to give it one."""

    def __init__(self, refusal: Refusal) -> None:
        self.refusal = refusal
        self.reason = _REFUSAL_REASONS.get(refusal, "")
        super().__init__(describe_mismatch(self.reason))


def prove_secret(
    store: TcpStore, candidates: Iterable[tuple[str | None, Secret | None]], *, timeout_ms: int
) -> str | None:
    """Connect a client with the first secret that fits. Afterwards ``store.secret`` is the run's secret.

    Returns:
        The file whose secret has fitted, or None if the store has no secret.

    Raises:
        StoreSecretMismatch: If no secret fits.
        StoreError: If the store cannot be reached.
    """
    for file, secret in candidates:
        store.secret = secret
        with contextlib.suppress(StoreSecretMismatch):
            store.connect_probe(timeout_ms=timeout_ms)
            store.secret = store.access.run_secret or secret
            return file
    raise StoreSecretMismatch(describe_mismatch())


def prove_or_ask(
    store: TcpStore, candidates: Iterable[tuple[str | None, Secret | None]], *, timeout_ms: int
) -> str | None:
    """Like ``prove_secret``, but ask for the secret if none fits. Raises NotAdmitted if the store refuses."""
    with contextlib.suppress(StoreSecretMismatch):
        file = prove_secret(store, candidates, timeout_ms=timeout_ms)
        if file is not None and is_run_secret_copy(file):  # an earlier agent on this host may have asked for it
            store.access.is_store_proven = False
        return file

    answer = store.ask_for_secret(timeout_ms=timeout_ms)
    if isinstance(answer, Refusal):
        raise NotAdmitted(answer)
    store.access.is_store_proven = False
    store.secret = answer
    store.connect_probe(timeout_ms=timeout_ms)
    return None


class RefusalTimer:
    """Decides for how long one process repeats its refused requests.

    Args:
        deadline_s: The monotonic time from which every refusal is final.
        heartbeat_timeout_s: The run's lease timeout, if it has one. A run may look full for so long after a loss.
    """

    def __init__(self, deadline_s: float, heartbeat_timeout_s: float | None = None) -> None:
        self._deadline_s = deadline_s
        full_s = max(REFUSAL_TIMEOUTS_S[Refusal.FULL], (heartbeat_timeout_s or 0.0) + _VACANCY_REPORT_S)
        self._timeouts_s = REFUSAL_TIMEOUTS_S | {Refusal.FULL: full_s}
        self._first_refusals_s: dict[Refusal, float] = {}

    def error_for(self, error: NotAdmitted) -> NotAdmitted | StoreUnavailable:
        """Return NotAdmitted if the refusal is final, or else an error after which the caller tries again."""
        now_s = time.monotonic()
        refused_s = now_s - self._first_refusals_s.setdefault(error.refusal, now_s)
        if refused_s >= self._timeouts_s.get(error.refusal, 0.0) or now_s > self._deadline_s:
            return NotAdmitted(error.refusal)
        return StoreUnavailable(f"it does not admit this host yet: {error.reason}")
