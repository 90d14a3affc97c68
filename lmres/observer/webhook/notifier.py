"""The webhook of one agent. One thread talks to the store and another to the server, so the agent waits for neither."""

import atexit
import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Collection, Mapping
from functools import partial

from lmres.errors import StoreError
from lmres.observer.events import EventFields
from lmres.observer.webhook import delivery
from lmres.observer.webhook.claims import REQUEST_MS, Claim, is_first_alive
from lmres.observer.webhook.messages import EVENTS, MessageRules
from lmres.observer.webhook.payload import payload
from lmres.store.api import Get, Store, Txn

log = logging.getLogger("lmres")

MAX_QUEUED = 10_000
MAX_MESSAGES = 100
"""Of more messages that wait for the store or the server, the oldest are dropped."""
LOOK_S = 2.0
TAKE_OVER_S = 15.0
SETTLE_S = 2.0
CLOSE_S = 5.0


class WebhookNotifier:
    """See ``lmres.rendezvous.agent.context.Notifier`` for the methods.

    ``store``: a connection of its own. ``folder``: the prefix of its keys, the same on all agents.
    """

    def __init__(self, url: str, rules: MessageRules, store: Store, folder: str, *, look_s: float = LOOK_S) -> None:
        self._url = url
        self._rules = rules
        self._store = store
        self._folder = folder
        self._look_s = look_s
        self._inbox: queue.Queue[Callable[[], None]] = queue.Queue(MAX_QUEUED)
        self._outbox: queue.Queue[Claim | None] = queue.Queue()  # at most MAX_MESSAGES, see ``_hand_over``
        self._claims: dict[tuple[object, ...], Claim] = {}
        self._agents: Mapping[str, tuple[str, int]] = {}
        self._wait = ("", 0)
        self._is_first: bool | None = None
        """Whether this agent speaks for all while the store does not answer. None: the store answers."""
        self._has_failed = False
        self._is_closing = False
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=self._guarded, args=(work,), name=name, daemon=True)
            for work, name in ((self._decide, "lmres-webhook"), (self._send, "lmres-webhook-post"))
        ]
        for thread in self._threads:
            thread.start()
        atexit.register(self.close)  # after a signal, torch does not shut its handler down

    # -- the agent's threads ------------------------------------------------------------------------------------------

    def add_event(self, event: EventFields, token: str) -> None:
        if event["event"] in EVENTS:
            self._put(partial(self._rules.add_event, event, token))

    def add_wait(self, reason: str, generation: int, token: str) -> None:
        if (reason, generation) != self._wait:
            self._wait = reason, generation
            self._put(partial(self._rules.add_wait, reason, generation, token, time.time()))

    def add_agents(self, usable: Collection[str], places: int, token: str) -> None:
        self._put(partial(self._rules.add_agents, usable, places, token, time.time()))

    def set_peers(self, agents: Mapping[str, tuple[str, int]]) -> None:
        if self._rules.node_id in agents:  # an agent that has not joined speaks for no run
            self._agents = agents

    def settle(self) -> None:
        settled = threading.Event()

        if not self._over.is_set():
            self._put(partial(self._advance, everything=False))
            self._put(settled.set)
            settled.wait(SETTLE_S)

    def close(self) -> None:
        if self._is_closing:
            return
        self._is_closing = True
        atexit.unregister(self.close)
        self._put(lambda: None)

        deadline_s = time.monotonic() + CLOSE_S
        for thread in self._threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))
        _, send_thread = self._threads
        if send_thread.is_alive():
            self._report(f"it was not delivered within {CLOSE_S:.0f} s of the agent's shutdown")

        self._over.set()
        self._outbox.put(None)
        self._store.close()

    def _put(self, change: Callable[[], None]) -> None:
        if not self._over.is_set():
            try:
                self._inbox.put_nowait(change)
            except queue.Full:
                self._report("the event queue is full")

    # -- the thread that talks to the store ---------------------------------------------------------------------------

    def _decide(self) -> None:
        next_poll_s = 0.0
        while not self._over.is_set():
            with contextlib.suppress(queue.Empty):
                task = self._inbox.get(timeout=max(0.0, next_poll_s - time.monotonic()))
                while True:
                    task()
                    task = self._inbox.get_nowait()

            is_poll_due = time.monotonic() >= next_poll_s
            self._advance(everything=is_poll_due)
            if is_poll_due:
                next_poll_s = time.monotonic() + self._look_s

            is_posting = any(claim.state == "mine" for claim in self._claims.values())
            if self._is_closing and self._inbox.empty() and not is_posting:
                break
        self._outbox.put(None)

    def _advance(self, *, everything: bool) -> None:
        """Claim the new messages. ``everything``: also follow the older ones, and see whether the store answers."""
        for message in self._rules.take(time.time()):
            if message.key:
                self._claims.setdefault(message.key, Claim(message=message))
            elif self._speaks_for_all():
                self._hand_over(Claim(message=message, state="mine"))
            if len(self._claims) > MAX_MESSAGES:
                oldest_key = next(iter(self._claims))
                del self._claims[oldest_key]

        due_claims = [claim for claim in self._claims.values() if everything or claim.state in ("new", "posted")]
        if not self._agents or not (due_claims or everything):
            return

        try:
            for claim in due_claims:
                was_owned = claim.state == "mine"
                claim.advance(self._store, self._folder, time.monotonic(), TAKE_OVER_S)
                if claim.state == "mine" and not was_owned:
                    self._hand_over(claim)
            if not due_claims:
                self._store.transact(Txn(success=(Get(key=self._folder),)), timeout_ms=REQUEST_MS)
            self._is_first = None
        except StoreError:  # the agent reports that
            self._speaks_for_all()
        self._claims = {key: claim for key, claim in self._claims.items() if claim.state != "done"}

    def _speaks_for_all(self) -> bool:
        """Decide at the first failure of the store. Later, an agent that has posted and ended looks like a dead one."""
        if self._is_first is None:
            self._is_first = bool(self._agents) and is_first_alive(self._rules.node_id, self._agents)
        return self._is_first

    def _hand_over(self, claim: Claim) -> None:
        if self._outbox.qsize() >= MAX_MESSAGES:
            with contextlib.suppress(queue.Empty):
                self._posted(self._outbox.get_nowait())
                self._report("the message queue is full")
        self._outbox.put(claim)

    def _posted(self, claim: Claim | None) -> None:
        if claim is not None:
            claim.state = "posted"

    # -- the thread that talks to the server --------------------------------------------------------------------------

    def _send(self) -> None:
        while True:
            claim = self._outbox.get()
            if claim is None or self._over.is_set():
                return

            body = payload(claim.message, self._url)
            problem = delivery.post(self._url, body, sleep=self._over.wait)
            if problem:
                self._report(problem)
            self._put(partial(self._posted, claim))

    def _report(self, problem: str) -> None:
        if not self._has_failed:
            self._has_failed = True
            log.warning(
                "observe.webhook: failed to deliver a message: %s. This is logged once; the run is not affected",
                problem,
            )

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:
            self._over.set()
            self._outbox.put(None)
            cause = repr(error).replace(self._url, "URL")
            log.warning("observe.webhook failed and is now disabled on this node: %s; training continues", cause)
