"""Wait for the result of a restart that the operator has asked for, and withdraw the request if it has not begun."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from lmres.observer.client import NoSuchRun, Observer
from lmres.observer.run import RunSnapshot
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Declined, RollbackDeclined
from lmres.rendezvous.protocol.view import View
from lmres.store.api import Compare, Put

T = TypeVar("T")
_WAIT_MS = 1_000


def await_result(
    observer: Observer,
    snapshot: RunSnapshot,
    result_of: Callable[[View], T | None],
    unfinished: Callable[[View, str], T],
    *,
    is_late: Callable[[], bool],
    give_up: Callable[[], View],
    limit: str,
) -> T:
    """Follow the run until it shows a result. ``unfinished`` gets the words for when it has not come, such as
    ``limit``. ``give_up`` withdraws the request."""
    keys = observer.keys
    while (result := result_of(snapshot.view)) is None:
        if is_late():
            view = give_up()
            return result_of(view) or unfinished(view, limit)
        try:
            observer.wait((keys.ctl, keys.reg, keys.reports), _WAIT_MS)
            snapshot = observer.read_changes(snapshot)
        except NoSuchRun as error:
            return unfinished(snapshot.view, f"before the run was out of reach ({error})")
    return result


def withdraw(observer: Observer, generation: int, declined: Declined | RollbackDeclined) -> View:
    """Decline a request of this generation, unless a plan has followed it."""
    fenced = observer.keys.of(type(declined), declined.number), observer.keys.of(Plan, generation + 1)

    def change(snapshot: RunSnapshot) -> tuple[Put, tuple[Compare, ...]] | None:
        if any(snapshot.view.mod_revision(key) for key in fenced):
            return None
        return Put(key=fenced[0], value=encode(declined)), tuple(Compare(key=key, mod_revision=0) for key in fenced)

    return observer.update(change)[0].view
