"""What a decision asks of every host, and how it reaches the agents that do not decide.

In a large run only the observers read the reports of all agents (``store_cache.py``), so only they know that a plan is
coming. Each observer publishes what its decision needs (``Call``). Any other agent does what at least one observer asks
for, so an observer that has just died delays nothing. A call counts only in its generation, and only while its writer
is an observer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.records import Call, Done, Member
from lmres.rendezvous.protocol.view import View
from lmres.scout.hangs.report import HangReport


def standing_call(view: View, node_id: str) -> Call:
    """Return what this observer asks for now. Without a valid record, that is nothing."""
    call, member = view.get(Call, node_id), view.member(node_id)
    incarnation = member.incarnation if member is not None else ""
    if call is not None and (call.generation, call.incarnation) == (view.generation, incarnation):
        return call
    return Call(node_id=node_id, incarnation=incarnation, generation=view.generation)


def merged_call(view: View, observers: Iterable[str]) -> Call:
    """Return all that these observers ask for."""
    return _merged([standing_call(view, node_id) for node_id in observers], view.generation)


def _merged(calls: Sequence[Call], generation: int, group: int | None = None) -> Call:
    parts: dict[tuple[int, int | None], list[Call]] = {}
    for part in (part for call in calls for part in call.parts):
        parts.setdefault((part.generation, part.group), []).append(part)
    return Call(
        node_id="",
        incarnation="",
        generation=generation,
        group=group,
        parts=tuple(_merged(found, *key) for key, found in parts.items()),
        takes=tuple(sorted({node_id for call in calls for node_id in call.takes})),
        freeze=any(call.freeze for call in calls),
        look_since=max((call.look_since for call in calls), default=0),
        pause=any(call.pause for call in calls),
        target=max((call.target for call in calls), default=0),
        pause_at=next((call.pause_at for call in calls if call.pause_at is not None), None),
        beyond=max((call.beyond or 0 for call in calls), default=0) or None,
        going=tuple(sorted({node_id for call in calls for node_id in call.going})),
    )


def must_look(view: View, head: Plan, me: Member, call: Call) -> bool:
    """Return whether this active node still owes the report on its workers."""
    report = view.get(HangReport, head.generation, me.node_id)
    is_mine = report is not None and report.incarnation == me.incarnation
    has_reported = is_mine and view.revision_of(HangReport, head.generation, me.node_id) >= call.look_since
    return call.look_since > 0 and not has_reported and view.get(Done, head.generation, me.node_id) is None
