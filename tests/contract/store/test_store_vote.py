"""The hosts of a job choose one type of store. Each host is a thread with a loopback address of its own."""

import contextlib
import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

from lmres.prefix import store_vote
from lmres.prefix.scheduler import Job
from lmres.prefix.store_vote import StoreVote
from lmres.system.addresses import free_port

pytestmark = pytest.mark.default

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")


@pytest.fixture
def launch():
    """Start a host's launch, and return its vote and the future choice. Hosts take the free addresses in order."""
    job = Job(scheduler="Slurm", name=f"job {free_port()}", count=4, hosts=HOSTS, port=free_port())
    with ThreadPoolExecutor(5) as threads, contextlib.ExitStack() as votes:

        def start(*, has_etcd):
            vote = votes.enter_context(contextlib.closing(StoreVote(job, print)))
            return vote, threads.submit(vote.wants_cluster, HOSTS, has_etcd)

        yield start


@pytest.mark.parametrize("has_etcd", list(itertools.product((True, False), repeat=3)), ids=str)
def test_all_choose_a_cluster_only_if_its_three_hosts_have_etcd(launch, has_etcd):
    votes, choices = zip(*(launch(has_etcd=each) for each in has_etcd), strict=True)
    assert [choice.result(30) for choice in choices] == [all(has_etcd)] * 3
    _, fourth = launch(has_etcd=not all(has_etcd))
    assert fourth.result(30) == all(has_etcd)

    votes[0].close()
    _, replacement = launch(has_etcd=not all(has_etcd))
    assert replacement.result(30) == all(has_etcd)


def test_two_hosts_do_not_wait_long_for_the_third_which_then_follows_them(launch, monkeypatch):
    monkeypatch.setattr(store_vote, "MAJORITY_TIMEOUT_S", 0.2)
    choices = [launch(has_etcd=True)[1] for _ in range(2)]
    assert [choice.result(30) for choice in choices] == [True, True]
    assert launch(has_etcd=False)[1].result(30)


def test_a_host_that_hears_no_other_goes_by_its_own_path_and_says_so(launch, monkeypatch, capsys):
    monkeypatch.setattr(store_vote, "ROLL_CALL_TIMEOUT_S", 0.2)
    assert launch(has_etcd=True)[1].result(30)
    assert "127.0.0.2, 127.0.0.3 did not say on port" in capsys.readouterr().out
