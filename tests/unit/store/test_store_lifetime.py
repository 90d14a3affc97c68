"""How long a store process lives, rule by rule."""

import pytest

from lmres.store.tcp.server import ServerLifetime

LONG = 10**9
# What happens, in order: a call with the name of an agent, milliseconds that pass, or whether the server has ended.
RULES = {
    "a limited wait for the first agent": [59_999, "lives", 1, "over"],
    "a connected agent keeps it alive": ["joined a", LONG, "lives"],
    "it ends shortly after the last bye": ["joined a", "said_bye a", LONG, "lives", "left a", "lives", 100, "over"],
    "an agent that left without a bye is expected back": [
        *("joined a", "left a", 4_999, "lives"),
        *("joined a", LONG, "lives"),
        *("left a", 5_000, "over"),
    ],
    "it waits for an expected agent after the bye of another": [
        *("joined a", "joined b", "left a", "said_bye b", "left b"),
        *(4_999, "lives", 1, "over"),
    ],
    "an agent is present until its last connection closes": [
        *("joined a", "joined a", "said_bye a", "left a", LONG, "lives"),
        *("left a", 100, "over"),
    ],
    "a new hello cancels a bye": ["joined a", "said_bye a", "joined a", "left a", "left a", 4_999, "lives"],
}


@pytest.mark.parametrize("story", RULES.values(), ids=RULES)
def test_how_long_the_server_lives(story: list[str | int]) -> None:
    life = ServerLifetime(linger_ms=5_000, first_agent_ms=60_000)
    for at, item in enumerate(story):
        if isinstance(item, int):
            life.advance_time(item)
        elif item in ("lives", "over"):
            assert life.should_exit == (item == "over"), f"after {story[:at]}"
        else:
            call, agent = item.split()
            getattr(life, call)(agent)
