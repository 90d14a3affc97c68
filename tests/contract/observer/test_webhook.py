"""The webhook with a real store and a real server: one message for all agents, whatever fails."""

import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from lmres.drill.cluster import free_port, wait_until
from lmres.observer.webhook import notifier
from lmres.observer.webhook.claims import Claim, is_first_alive
from lmres.observer.webhook.delivery import MAX_RETRY_AFTER_S, RETRY_DELAYS_S, post
from lmres.observer.webhook.messages import PROTECTION_REPEAT_S, Message, MessageRules
from lmres.observer.webhook.notifier import WebhookNotifier
from lmres.policy.schema import Policy
from tests.contract.store.store_servers import RunningServer, running_server
from tests.support.webhook_server import SECRET, chat

pytestmark = pytest.mark.default

FOLDER = "/lmres/run/posted/"


@pytest.mark.parametrize(
    ("answers", "pauses", "problem"),
    [
        ([(204, {})], [], ""),
        ([(429, {"Retry-After": "7"}), (503, {"Retry-After": "1e9"})], [7, MAX_RETRY_AFTER_S], ""),
        ([(500, {"Retry-After": "soon"})] * 3, list(RETRY_DELAYS_S), "500"),
        ([(404, {})], [], "404"),
        ([(302, {"Location": "/other"})], [], "302"),
    ],
)
def test_only_a_passing_error_is_tried_again(answers: list[Any], pauses: list[float], problem: str) -> None:
    slept: list[float] = []
    with chat(*answers) as server:
        found = post(server.url, {"text": "é"}, sleep=slept.append)
    assert problem in found and bool(found) == bool(problem) and SECRET not in found
    assert slept == pauses
    assert server.bodies == [{"text": "é"}] * (len(pauses) + 1)


def test_a_closed_port_is_tried_again_but_a_slow_server_is_not() -> None:
    slept: list[float] = []
    assert "refused" in post(f"http://127.0.0.1:{free_port()}/{SECRET}", {}, sleep=slept.append)
    with chat() as server:
        server.awake.clear()
        assert "Timeout" in post(server.url, {}, sleep=slept.append, timeout_s=0.3)
    assert slept == list(RETRY_DELAYS_S)


def test_a_login_in_the_url_is_sent_as_a_header() -> None:
    with chat() as server:
        assert post(server.url.replace("//", "//me:p%40ss@"), {}, sleep=time.sleep) == ""
    assert server.headers[0]["Authorization"] == "Basic bWU6cEBzcw=="


@pytest.fixture
def store(tmp_path: Path) -> Iterator[RunningServer]:
    with running_server(tmp_path) as server:
        yield server


@contextmanager
def agents(store: RunningServer, url: str, names: str, dead: str = "") -> Iterator[list[WebhookNotifier]]:
    with ExitStack() as stack:
        peers = {name: stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname() for name in names}
        peers |= {name: ("127.0.0.1", free_port()) for name in dead}
        made = []
        for name in names:
            rules = MessageRules(policy=Policy(), run_id="run", node_id=name)
            made.append(WebhookNotifier(url, rules, store.client(name, "observer"), FOLDER, poll_interval_s=0.1))
            stack.callback(made[-1].close)
            made[-1].set_peers(peers)
        yield made


def tell(made: list[WebhookNotifier], name: str, **fields: Any) -> None:
    for each in made:
        each.add_event(
            {"time": 1.0, "event": name, "run_id": "run", "generation": 1, "reason": "why", **fields}, "token"
        )


def test_many_agents_post_each_thing_once(store: RunningServer) -> None:
    with chat() as server:
        with agents(store, server.url, "abcdefghijklmnop") as made:
            for rank in range(8):
                tell(made, "protection_off", parts=["checkpoint"], rank=rank)
            server.wait("protection_off")
            tell(made, "protection_off", parts=["checkpoint"], generation=2)
            tell(made, "run_finished", outcome="succeeded")
        assert server.events == ["protection_off", "run_finished"]


def test_one_living_agent_posts_the_loss_of_the_store(store: RunningServer) -> None:
    with chat() as server:
        with agents(store, server.url, "abcde", dead="yz") as made:
            store.process.kill()
            tell(made, "fault_detected", failure_class="store_lost", suspects=[], detail="gone")
        assert [body["failure_class"] for body in server.bodies] == ["store_lost"]


def test_one_living_agent_posts_that_the_run_trains_and_ends_without_the_store(store: RunningServer) -> None:
    with chat() as server:
        with agents(store, server.url, "abcde", dead="yz") as made:
            store.process.kill()
            tell(made, "training_without_store")
            server.wait("training_without_store")
            tell(made, "run_finished", outcome="succeeded")
        assert server.events == ["training_without_store", "run_finished"]


def test_the_first_of_all_is_found_behind_many_dead_agents() -> None:
    peers = {f"{number:04}": ("127.0.0.1", port) for port in [free_port()] for number in range(1000)}
    assert is_first_alive("0000", peers)
    with socket.create_server(("127.0.0.1", 0)) as first:
        assert not is_first_alive("0000", {**peers, "0999": first.getsockname()})


def test_a_claim_is_taken_over_when_it_is_not_renewed_and_may_be_news_again(store: RunningServer) -> None:
    def claim(time_s: float = 0, **fields: float) -> Claim:
        event = {"time": time_s, **fields}
        return Claim(message=Message(key=(1,), title="", detail="", event=event, repeat_after_s=PROTECTION_REPEAT_S))

    def state(each: Claim, now_s: float) -> str:
        each.advance(client, FOLDER, now_s, takeover_timeout_s=10)
        return each.state

    client, first, second, third = store.client(), claim(), claim(), claim()
    assert [state(each, 0) for each in (first, second, third)] == ["mine", "theirs", "theirs"]
    assert (state(first, 9), state(second, 11), state(third, 11)) == ("mine", "theirs", "theirs")
    assert (state(second, 21), state(third, 21)) == ("mine", "theirs")
    second.state = "posted"
    assert (state(second, 22), state(third, 99), state(claim(5), 99)) == ("done", "done", "done")
    assert state(claim(3600, clock_offset_s=3595), 99) == "done", "this host's clock is ahead"
    assert state(claim(PROTECTION_REPEAT_S), 99) == "mine"
    client.close()


def test_a_server_that_hangs_holds_up_no_agent(
    store: RunningServer, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "CLOSE_TIMEOUT_S", 0.3)
    with chat() as server:
        server.awake.clear()
        with agents(store, server.url, "a") as made:
            fields = {"failure_class": "hang", "action": "restart", "from_generation": 0}
            for generation in range(3 * notifier.MAX_MESSAGES):
                tell(made, "plan_committed", generation=generation, **fields)
                made[0].wait_for_claims()
            server.wait("plan_committed")
        assert len(server.bodies) == 1, "the agent has ended while its first request waits"
    assert len(caplog.records) == 1 and SECRET not in caplog.text


def test_a_failing_server_is_logged_once(store: RunningServer, caplog: pytest.LogCaptureFixture) -> None:
    with chat((403, {}), (403, {})) as server, agents(store, server.url, "a") as made:
        tell(made, "protection_off", parts=["checkpoint"])
        tell(made, "run_finished", outcome="failed")
        wait_until("both requests", lambda: len(server.bodies) == 2)
    assert len(caplog.records) == 1 and "403" in caplog.text and SECRET not in caplog.text


def test_only_the_keys_of_the_newest_messages_are_kept(store: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    def claimed(number: int) -> Claim:
        claim = Claim(message=Message(key=(number,), title="", detail="", event={"time": number}))
        claim.advance(client, FOLDER, 0, takeover_timeout_s=10)
        return claim

    monkeypatch.setattr("lmres.observer.webhook.claims.KEPT_KEYS", 3)
    client = store.client()
    for claim in map(claimed, range(8)):
        claim.state = "posted"
        claim.advance(client, FOLDER, 0, takeover_timeout_s=10)
    assert [claimed(number).state for number in (7, 6, 5, 4)] == ["done", "done", "done", "mine"]
    client.close()
