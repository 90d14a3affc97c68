"""These tests play whole processes in threads. What a replica keeps until its process ends is ended here."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Iterator
from typing import Any

import pytest

from lmres.quorum.collectives.gloo import GlooGroup
from lmres.quorum.collectives.replicas import QuorumSession
from lmres.quorum.membership.heartbeat import Heartbeat
from lmres.quorum.membership.membership import Membership
from tests.support import leaks

END_S = 5.0


@pytest.fixture(autouse=True)
def replicas_end(monkeypatch: pytest.MonkeyPatch, leaves_nothing: None) -> Iterator[None]:
    """Do what the end of a process does: end its heartbeat, its waits for epochs and its groups, whose threads poll."""
    before, threads = leaks.running(), set(threading.enumerate())
    pulses, memberships, replicas, groups, left_behind = [], [], [], weakref.WeakSet(), []

    def after(kind: type, method: str, note: Any) -> None:
        original = getattr(kind, method)

        def noting(self: Any, *args: Any, **kwargs: Any) -> None:
            original(self, *args, **kwargs)
            note(self)

        monkeypatch.setattr(kind, method, noting)

    after(Heartbeat, "__init__", pulses.append)
    after(Membership, "__init__", memberships.append)
    after(QuorumSession, "__init__", replicas.append)
    after(GlooGroup, "__init__", groups.add)
    after(GlooGroup, "_leak_backend", lambda group: left_behind.append(True))
    yield
    for each in replicas:
        each.stop()
    report = threading.excepthook
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading, "excepthook", lambda error: error.exc_type is SystemExit or report(error))
        for changed in (*(each.threads.condition for each in replicas), *(each._condition for each in memberships)):
            with changed:
                changed.wait = lambda timeout=None: sys.exit()
                changed.notify_all()
        for thread in set(threading.enumerate()) - threads:
            if "enter" in thread.name:
                thread.join(END_S)
    for heartbeat in pulses:
        heartbeat.close()
    for group in list(groups):
        group.abort_and_wait()
        group.free()
    if left_behind:  # gloo can not end a group in which a collective was cut at a bad moment
        leaks.excuse_gloo(before)
