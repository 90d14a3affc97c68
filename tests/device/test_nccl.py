"""The simulated NCCL behaves as the installed torch's backend does, and shows the bugs that a real one would."""

import signal
from subprocess import CompletedProcess

import pytest

from lmres.scout.evidence import ABORT_TYPE, abort_message, classify_exception
from tests.device import kit
from tests.support.messages import mentions

CASES = (
    *("results", "sends", "read_without_wait", "input_of_another_stream", "synchronous", "future", "ddp"),
    *("start_and_completion", "abort_and_begin_again", "mesh"),
)


@pytest.fixture(scope="module")
def ranks(tmp_path_factory: pytest.TempPathFactory) -> list[CompletedProcess[str]]:
    store = str(tmp_path_factory.mktemp("nccl") / "store")
    env = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "0"}
    return kit.run_ranks(kit.PROGRAMS / "nccl_cases.py", 2, store, *CASES, "dead_peer", env=env, check=False)


def test_two_ranks_pass_all_cases(ranks: list[CompletedProcess[str]]) -> None:
    for rank in ranks:
        assert tuple(rank.stdout.split()) == CASES, rank.stderr


def test_a_dead_peer_is_noticed_only_by_the_watchdog(ranks: list[CompletedProcess[str]]) -> None:
    assert ranks[0].returncode == -signal.SIGABRT
    message = abort_message(ranks[0].stderr)
    assert mentions(message, "timeout"), ranks[0].stderr
    assert classify_exception(type_name=ABORT_TYPE, message=message).weight == "secondary"
