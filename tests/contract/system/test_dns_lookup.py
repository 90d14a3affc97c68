"""Names that are resolved slowly, as where the first name server is dead."""

import socket
import threading
from typing import Any

import pytest

from lmres.errors import StoreUnavailable
from lmres.system.sockets import Deadline, lookup

pytestmark = pytest.mark.default


def test_a_late_answer_is_for_the_next_call(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve, may_answer, never = socket.getaddrinfo, threading.Event(), threading.Event()
    calls = []

    def slow(*args: Any, **more: Any) -> Any:
        calls.append(args)
        may_answer.wait(30)
        return resolve("127.0.0.1", *args[1:], **more)

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    for _ in range(2):
        with pytest.raises(StoreUnavailable, match=r"resolved.*\b20 ms"):
            lookup("slow", 1, Deadline(20), never)
    may_answer.set()
    for count in (1, 2):  # each answer is used once, since a name may get another address
        (target,) = lookup("slow", 1, Deadline(30_000), never)
        assert (target.address, len(calls)) == (("127.0.0.1", 1), count)
