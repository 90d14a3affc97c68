"""Take part in one check of hosts (``lmres.scout.health.pairs``), in a thread.

The owner publishes ``record`` and passes the records of the partners to ``see``. The backends meet through these
records too, so the check opens no port of its own. Each try is a process (``pair_process.py``) with a time limit.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Any

from lmres.scout.device_errors import source_of
from lmres.scout.health import rdma
from lmres.scout.health.pairs import PairCheck, PairResult, fault_of, is_suspect, partners_of
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.pair_start import has_gpus, started
from lmres.scout.health.probes.run import CheckedHost
from lmres.scout.health.rules import one_line

log = logging.getLogger("lmres")

TRY_S = 10.0
GPU_TRY_S = 90.0
"""A new interpreter imports torch, and creates a context and a communicator for each GPU."""
ROUNDS = 3
_POLL_S = 0.01


class _Cancelled(Exception):
    pass


class RingCheck:
    """``ring``: all hosts in their order. ``gpus``: how many the product may use; None: this host is only a partner.
    ``shares_gpus``: the collectives use them too. ``poke`` is called when ``record`` has changed.

    When ``record.is_done``, ``fault`` is the verdict on this host, as of ``fault_of``.
    """

    def __init__(
        self,
        record: PairCheck,
        ring: tuple[str, ...],
        host: CheckedHost,
        *,
        gpus: int | None,
        shares_gpus: bool = False,
        poke: Callable[[], None] = lambda: None,
    ) -> None:
        self.record = record
        self.partners = partners_of(ring, record.by)
        self.fault: str | None = None
        self._host = host
        self._gpus = gpus
        self._shares_gpus = shares_gpus
        self._poke = poke
        self._seen: dict[str, PairCheck] = {}
        self._cancelled = threading.Event()
        self._thread = threading.Thread(target=self._run, name="lmres-pair-check", daemon=True)
        try:
            self._thread.start()
        except RuntimeError as error:  # no more threads
            self._give_up(error)

    def see(self, records: Iterable[PairCheck | None]) -> None:
        self._seen = {each.by: each for each in records if each is not None and each.token == self.record.token}

    def cancel(self, wait_s: float = 0.0) -> None:
        self._cancelled.set()
        if self._thread.is_alive():
            self._thread.join(wait_s)

    # -- the thread ---------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            self.fault = self._check()
        except _Cancelled:
            pass
        except Exception as error:
            self._give_up(error)
        self._say(partner="", values={}, is_done=True)

    def _give_up(self, error: Exception) -> None:
        log.warning("this host is not checked with others, because the check itself failed: %r", error)
        self._say(is_done=True)

    def _check(self) -> str | None:
        self._say(has_rdma=rdma.is_any_active(readers.read_ports()))
        if self._gpus is not None:
            self._try_product(self._gpus if has_gpus() else 0)
        for partner in () if self.record.product else self.partners:
            if (result := self._try_with(partner)) is not None:
                self._say(results={**self.record.results, partner: result})
        self._say(partner="", values={})
        if self._gpus is not None and not self.record.product and is_suspect(self.record):
            for _ in self._turns(ROUNDS * _limit_s(self.record.devices)):
                seen = filter(None, map(self._seen.get, self.partners))
                if all(theirs.is_done or len(theirs.results) >= len(self.partners) for theirs in seen):
                    break
        return fault_of(self.record, list(self._seen.values()), is_alone=not self.partners)

    def _say(self, **changes: Any) -> None:
        self.record = replace(self.record, **changes)
        self._poke()

    def _turns(self, limit_s: float) -> Iterator[None]:
        end_s = time.monotonic() + limit_s
        while time.monotonic() < end_s:
            yield
            if self._cancelled.wait(_POLL_S):
                raise _Cancelled

    def _try_product(self, gpus: int) -> None:
        """Only a wrong result or a broken GPU is a fault. Another job may hold the memory, for example."""
        with started(self._host, None, gpus) as messages:
            too_late = {"error": f"no result within {_limit_s(gpus):g} s"}
            found = next((m for _ in self._turns(_limit_s(gpus)) for m in messages.read()), too_late)
        error = found.get("error", "")
        if "wrong" in found or source_of(error) == "hardware":
            self._say(product=one_line(found.get("wrong", error)))
        elif error:
            log.warning("the matrix product of this host is not checked: %s", one_line(error))
            self._say(unchecked=one_line(error))
        elif self._shares_gpus:
            self._say(devices=found["devices"])

    def _try_with(self, partner: str) -> PairResult | None:
        """Return None if the partner does not come."""
        me = self.record.by
        self._say(partner=partner, values={})
        for _ in self._turns(ROUNDS * _limit_s(self.record.devices)):
            theirs = self._seen.get(partner)
            if theirs is not None and (me in theirs.results or theirs.is_done):
                return theirs.results.get(me)
            if theirs is not None and theirs.partner == me:
                return self._collective(theirs)
        return None

    def _collective(self, theirs: PairCheck) -> PairResult | None:
        """Both sides have a result from the first that has one. It then ends its process."""
        me, devices, sent = self.record.by, min(self.record.devices, theirs.devices), dict[str, str]()
        with started(self._host, int(me > theirs.by), devices) as messages:
            for _ in self._turns(_limit_s(devices)):
                theirs = self._seen.get(theirs.by, theirs)
                if me in theirs.results or theirs.is_done:
                    return theirs.results.get(me)
                if theirs.partner == me and theirs.values != sent:
                    sent = theirs.values
                    messages.send({"set": sent})
                for found in messages.read():
                    if "set" in found:
                        self._say(values={**self.record.values, **found["set"]})
                        continue
                    error = one_line(found.get("error", ""))
                    result = PairResult(devices=devices, seconds=found.get("seconds", 0.0), error=error)
                    self._say(results={**self.record.results, theirs.by: result})
                    # Keep the process until the partner has a result too, or it would see a broken link.
                    for _ in self._turns(TRY_S):
                        if me in self._seen[theirs.by].results or self._seen[theirs.by].is_done:
                            break
                    return result
        return PairResult(devices=devices, error=f"no result within {_limit_s(devices):g} s")


def _limit_s(devices: int) -> float:
    return GPU_TRY_S if devices else TRY_S
