"""State travels over the fastest network that two hosts share. The store's network is slow, as management links are."""

import pytest

from tests.e2e.kit.separate_hosts import NETWORKS, separate_hosts

STATE_MIB = 48
LINE = "lmres run --policy policy.yaml -- torchrun --nnodes=2 --node-rank={} --master-addr=host0 train.py {}"
LINK_FAILED = "cannot use .*network.*10.72.0"


def site_with(tmp_path, settings=""):
    """The pairwise health check is off, because its all-reduce would count among the bytes of the slow link."""
    policy = f"schema_version: 1\ndetection.health.checks: [memory]\n{settings}"
    return separate_hosts(tmp_path, files={"policy.yaml": policy}, has_second_network=True)


def add_host(site, name, slow_mbit=20):
    host = site.add(name)
    host.sh(f"tc qdisc add dev eth0 root tbf rate {slow_mbit}mbit burst 32kb latency 50ms")
    return host


def start(host, rank, state_mib=STATE_MIB, *, is_sharded=False):
    return host.run(LINE.format(rank, f"--{'own' if is_sharded else 'common'}-mib={state_mib}"))


def received(host):
    """Return the bytes that a host has received over the slow and the fast network."""
    files = " ".join(f"/sys/class/net/{device}/statistics/rx_bytes" for device in ("eth0", "ib0"))
    slow, fast = map(int, host.sh(f"cat {files}").split())
    return slow, fast


def replace_second_host(site, jobs, *, slow_mbit=20, **state):
    """Lose the second host, and return its replacement once that trains."""
    site.wait("protection", lambda: any(job.find("the run is protected") for job in jobs))
    jobs[1].host.kill()
    host = add_host(site, "host2", slow_mbit)
    jobs[1] = start(host, 1, **state)
    site.wait("a step of the new host", jobs[1].steps)
    return host


def finish_quorum(site, jobs):
    jobs[1].wait_step(jobs[1].steps()[-1] + 3)
    site.stop_program()
    assert [job.wait_exit() for job in jobs] == [0, 0]
    assert len({result for job in jobs for result in job.results()}) == 1


def assert_state_came_over_the_fast_link(host):
    """The fast link also carries a measurement, so the state's share is judged by what the slow link has carried."""
    slow, fast = received(host)
    assert fast >= STATE_MIB << 20
    assert slow <= 0.05 * (STATE_MIB << 20)


def test_state_stays_off_a_faster_public_network_that_the_job_does_not_use(tmp_path, monkeypatch):
    """The slow network stands for a VPN. The other has addresses that are reserved for examples of public ones."""
    monkeypatch.setitem(NETWORKS, "ib0", "203.0.113")
    with site_with(tmp_path) as site:
        site.env["GLOO_SOCKET_IFNAME"] = "eth0"
        jobs = [start(add_host(site, f"host{rank}", 100), rank, 4, is_sharded=True) for rank in range(2)]
        site.wait("copies of the state", lambda: all(received(job.host)[0] > 12 << 20 for job in jobs))
        assert [received(job.host)[1] < 1 << 16 for job in jobs] == [True, True]
        site.stop_program()
        assert [job.wait_exit() for job in jobs] == [0, 0]


def test_copies_and_a_standbys_fetch_use_the_fast_link(tmp_path):
    with site_with(tmp_path) as site:
        jobs = [start(add_host(site, f"host{rank}"), rank, is_sharded=True) for rank in range(2)]
        jobs[0].wait_for("state travels over ib0 .* Gb/s, instead of the store's network at .* would need .* s")
        first = jobs[0].host
        site.wait(
            "the link in the status", lambda: "state travels over ib0" in " ".join(first.sh("lmres status -v").split())
        )
        assert "state travels over ib0" in " ".join(first.sh("lmres doctor --trial-limit=0", check=False).split())

        assert_state_came_over_the_fast_link(replace_second_host(site, jobs, is_sharded=True))
        site.finish(jobs)
        assert not any(job.find("cannot use") for job in jobs)


def test_healing_uses_the_fast_link(tmp_path):
    with site_with(tmp_path, "mode: quorum") as site:
        jobs = [start(add_host(site, f"host{rank}"), rank) for rank in range(2)]
        assert_state_came_over_the_fast_link(replace_second_host(site, jobs))
        jobs[1].wait_for("received the state .* over ib0 .* Gb/s, instead of the store's network")
        finish_quorum(site, jobs)


def test_healing_uses_the_chosen_network_even_if_it_is_slow(tmp_path):
    with site_with(tmp_path, "mode: quorum\ncheckpoint.copy_network: eth0") as site:
        jobs = [start(add_host(site, f"host{rank}", 100), rank, 8) for rank in range(2)]
        slow, fast = received(replace_second_host(site, jobs, slow_mbit=100, state_mib=8))
        assert slow >= 8 << 20 and fast < 100_000
        finish_quorum(site, jobs)


@pytest.mark.parametrize("mode", ["restart", "quorum"])
def test_a_firewalled_fast_link_is_reported_once_and_avoided(tmp_path, mode):
    with site_with(tmp_path, f"mode: {mode}") as site:
        hosts = [add_host(site, f"host{rank}", 100) for rank in range(2)]
        hosts[0].admit_only(device="ib0")
        jobs = [start(host, rank, 8) for rank, host in enumerate(hosts)]
        replace_second_host(site, jobs, slow_mbit=100, state_mib=8)
        jobs[1].wait_for(LINK_FAILED)
        if mode == "quorum":
            finish_quorum(site, jobs)
        else:
            site.finish(jobs)
        assert len(jobs[1].find(LINK_FAILED)) == 1
