"""The site check between hosts on loopback addresses, with real sockets."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from lmres.rendezvous.agent.peer_monitor import PeerMonitor
from lmres.rendezvous.agent.site.partners import PartnerSearch
from lmres.rendezvous.agent.site.probe import Reach, SiteHost, SiteProbe
from lmres.rendezvous.protocol.codec import encode
from lmres.rendezvous.protocol.records import Member, RunKeys
from lmres.store.api import Put, Txn
from lmres.system.auth import Secret
from tests.support.memory_store import MemoryStore

pytestmark = pytest.mark.default

KEYS = RunKeys(run="r")
SECRET = Secret(b"the secret of this run")


class Site:
    """Host N has the addresses 127.0.1.N and 127.0.2.N, and listens on one of the two networks."""

    def __init__(self, stack):
        self.stack = stack
        self.store = MemoryStore()
        self.requests = {}
        self.monitors = {}

    def add(self, number, *, network=1, secret=SECRET, **settings):
        monitor = PeerMonitor(run=KEYS.run, address=f"127.0.{network}.{number}", wake=lambda: None, secret=secret)
        self.monitors[number] = self.stack.enter_context(closing(monitor))
        addresses = (f"127.0.1.{number}", f"127.0.2.{number}")
        host = SiteHost(node_id=f"n{number}", port=monitor.port, addresses=addresses)
        probe = SiteProbe(run=KEYS.run, host=host, secret=secret, **settings)
        requests = self.requests.setdefault(number, [])
        monitor.start(lambda request: requests.append(request) or probe.answer(request))
        return probe

    def join(self, probe):
        result = next(PartnerSearch(self.store.clone(), KEYS, probe, heartbeat_timeout_s=1).results(), None)
        probe.adopt(result)
        return result

    def register(self, probe):
        address, *others = probe.host.addresses
        process = {"host": "", "boot_id": "", "pid": 1, "pid_start": 0, "failure_domain": ""}
        network = {"address": address, "other_addresses": tuple(others), "pulse_port": probe.host.port}
        member = Member(node_id=probe.host.node_id, incarnation="i", **process, **network)
        puts = (Put(key=KEYS.record_key(member), value=encode(member)), Put(key=KEYS.lease(member.node_id), value=""))
        self.store.transact(Txn(success=puts), timeout_ms=1000)


@pytest.fixture
def site():
    with ExitStack() as stack:
        yield Site(stack)


@pytest.mark.parametrize("count", [8, 48])
def test_a_host_answers_the_same_few_requests_however_many_start_at_once(site, monkeypatch, count):
    monkeypatch.setattr("lmres.rendezvous.agent.site.partners.POLL_S", 30)  # no second partner on a busy machine
    probes = [site.add(number + 1) for number in range(count)]
    with ThreadPoolExecutor(count) as pool:
        results = list(pool.map(site.join, probes))
    assert len({result.partner for result in results if result}) == count - 1
    assert max(map(len, site.requests.values())) == 3  # a ping and a visit from the next, a ping from the previous


def test_hosts_change_to_the_network_that_works_and_then_keep_their_address(site):
    first, second = site.add(1, network=2), site.add(2, network=2)
    assert site.join(first) is None
    assert site.join(second).reached == ("127.0.2.2",)
    assert [probe.host.addresses[0] for probe in (first, second)] == ["127.0.2.1", "127.0.2.2"]

    third = site.add(3)
    assert site.join(third).partner == "n2"
    assert [probe.host.addresses[0] for probe in (second, third)] == ["127.0.2.2", "127.0.1.3"]


def test_each_clock_is_compared_with_that_of_the_first_host(site):
    offsets_s = (0, 300, 300.2, -3600)
    probes = [site.add(number + 1, clock=lambda by=by: time.time() + 50 + by) for number, by in enumerate(offsets_s)]
    results = [site.join(probe) for probe in probes]
    assert [result.clock_offset_s for result in results[1:]] == pytest.approx(offsets_s[1:], abs=5)


def test_a_directory_that_is_local_or_cannot_be_written_is_named(site, tmp_path):
    (tmp_path / "file").touch()
    folders = ("shared", "shared", "local", "file/below")
    probes = [site.add(number + 1, directory=str(tmp_path / folder)) for number, folder in enumerate(folders)]
    problems = [site.join(probe) for probe in probes][1:]
    assert [result.directory_problem for result in problems] == [
        "",
        "n2 does not see the files that n3 writes there",
        "n4 cannot write there (Not a directory)",
    ]
    assert list(tmp_path.glob("*/*")) == []


def test_a_replacement_finds_a_live_host_if_the_latest_one_is_dead(site):
    first, second = site.add(1), site.add(2)
    for probe in (first, second):
        site.join(probe)
        site.register(probe)
    site.monitors[2].close()
    assert site.join(site.add(3)).partner == "n1"


def test_the_records_of_dead_hosts_refuse_nobody(site):
    first = site.add(1)
    site.join(first)
    site.register(first)
    site.monitors[1].close()
    assert site.join(site.add(2)) is None


def test_a_host_without_the_secret_gets_no_answer_and_changes_no_address(site):
    first = site.add(1, network=2)
    result = site.add(2, secret=Secret(b"another secret, as long")).visit(first.host)
    assert isinstance(result, Reach) and result.is_blocked and "another program answers" in result.describe_failures()
    assert first.host.addresses[0] == "127.0.1.1"
