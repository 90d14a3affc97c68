"""How long a store process lives, rule by rule."""

from lmres.store.tcp.lifetime import Lifetime


def lifetime() -> Lifetime:
    return Lifetime(linger_ms=5_000, first_agent_ms=60_000, settle_ms=100)


def test_the_server_waits_a_limited_time_for_the_first_agent() -> None:
    life = lifetime()
    life.passed(59_999)
    assert not life.over
    life.passed(1)
    assert life.over


def test_a_connected_agent_keeps_the_server_alive() -> None:
    life = lifetime()
    life.joined("a")
    life.passed(10**9)
    assert not life.over


def test_the_server_ends_shortly_after_the_last_bye() -> None:
    life = lifetime()
    life.joined("a")
    life.said_bye("a")
    life.passed(10**9)
    assert not life.over, "the connection is still there"
    life.left("a")
    assert not life.over
    life.passed(100)
    assert life.over


def test_an_agent_that_left_without_a_bye_is_expected_back() -> None:
    life = lifetime()
    life.joined("a")
    life.left("a")
    life.passed(4_999)
    assert not life.over
    life.joined("a")
    life.passed(10**9)
    assert not life.over
    life.left("a")
    life.passed(5_000)
    assert life.over


def test_the_server_waits_for_an_expected_agent_after_the_bye_of_another() -> None:
    life = lifetime()
    life.joined("a")
    life.joined("b")
    life.left("a")
    life.said_bye("b")
    life.left("b")
    life.passed(4_999)
    assert not life.over
    life.passed(1)
    assert life.over


def test_an_agent_is_present_until_its_last_connection_closes() -> None:
    life = lifetime()
    life.joined("a")
    life.joined("a")
    life.said_bye("a")
    life.left("a")
    life.passed(10**9)
    assert not life.over
    life.left("a")
    life.passed(100)
    assert life.over


def test_a_new_hello_cancels_a_bye() -> None:
    life = lifetime()
    life.joined("a")
    life.said_bye("a")
    life.joined("a")
    life.left("a")
    life.left("a")
    life.passed(4_999)
    assert not life.over
