"""Which agents of a run train or may train. The webhook tells from them when no standby is left."""

from __future__ import annotations

from lmres.rendezvous.protocol.planner.preemption import told_to_leave
from lmres.rendezvous.protocol.view import View


class UsableAgents:
    """Follows the usable agents, and counts again only when a record has changed."""

    def __init__(self) -> None:
        self._version: object = None
        self._usable: tuple[str, ...] = ()

    def changed(self, view: View) -> tuple[str, ...] | None:
        """Return the incarnations of the active nodes and the standbys, or None if they are those of the last call.

        Before the start and while the run may be ending there are none, since standbys come and go then. An active
        node counts until a plan replaces it: it may just have completed the training."""
        if self._version is view.version:
            return None
        self._version, before = view.version, self._usable
        plan, is_over = view.newest_plan(), view.finished is not None or view.stop_request() is not None
        if plan is None or plan.action == "stop" or is_over or told_to_leave(view, plan):
            self._usable = ()
        else:
            self._usable = tuple(
                filter(None, (*(n.incarnation for n in plan.active), *(m.incarnation for m in view.standbys())))
            )
        return None if self._usable == before else self._usable
