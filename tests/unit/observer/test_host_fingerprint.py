"""Hosts compare their packages, drivers and RDMA ports. The status names one that differs, and it is taken last."""

from functools import partial
from pathlib import Path

import pytest

from lmres.policy.schema import HealthPolicy
from lmres.rendezvous.agent.readiness import FingerprintReader, packages_providing, read_fingerprint
from lmres.rendezvous.protocol.records import HostFingerprint
from lmres.scout.health.probes import readers
from lmres.scout.health.probes.run import CheckedHost, HealthCheckRunner
from lmres.scout.health.rules import TREND_READINGS, HealthTracker
from tests.support.samples import installed
from tests.support.waiting import until
from tests.unit.observer.kit import Replicas, Run

STORAGE = "mlx5_8"


class Host:
    """A sysfs tree with eight ports for the training, and one for the storage."""

    def __init__(self, folder: Path, patch: pytest.MonkeyPatch, storage_rate: int = 100, **environ: str) -> None:
        self.folder, self.judge, self.warnings = folder, HealthTracker(), []
        for number in range(9):
            rate = storage_rate if number == 8 else 400
            self.set(f"mlx5_{number}", "state", "4: ACTIVE").set(f"mlx5_{number}", "rate", f"{rate} Gb/sec (4X NDR)")
        patch.setattr(readers, "RDMA_DEVICES", folder)
        patch.setattr(readers, "read_ports", partial(readers.read_ports, folder, environ))
        self.checks = HealthCheckRunner(
            HealthPolicy(checks=("network",)), CheckedHost(folder=folder, address=lambda: "")
        )

    def set(self, device: str, name: str, value: object) -> "Host":
        path = self.folder / device / "ports" / "1" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{value}\n")
        return self

    def is_fit(self, readings: int = 1) -> bool:
        for _ in range(readings):
            _, messages = self.judge.update([r for r in self.checks.read(30) if r.check == "rdma"], 0)
            self.warnings += [message.text for message in messages]
        return self.judge.verdict().is_healthy


@pytest.fixture
def host(tmp_path, monkeypatch):
    made = []

    def make(*arguments, **environ):
        made.append(Host(tmp_path, monkeypatch, *arguments, **environ))
        assert made[-1].is_fit()
        return made[-1]

    yield make
    for each in made:
        each.checks.close()


def has(run, nodes, parts):
    for node in nodes:
        run.write(HostFingerprint(node_id=node, incarnation=f"{node}1", parts=parts))
    return run


def named(run):
    return {node.node_id: node.differences for node in run.status().nodes if node.differences}


# -- packages and the driver ------------------------------------------------------------------------------------------


def test_only_the_packages_of_imported_modules_count(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.path", [installed(tmp_path, colours="1", unused="1", space__used="2", space__other="3")])
    packages = packages_providing({"os", "colours", "space", "space.used", "!unused"})
    assert packages == ("colours", "space_used")
    assert (
        read_fingerprint([*packages, "absent"]).items() >= {"colours": "1", "space_used": "2", "absent": "none"}.items()
    )


def test_a_standby_notices_a_repair_and_an_active_node_keeps_what_it_has_imported(tmp_path, monkeypatch):
    def version(at_ms):
        reader.refresh(frozenset(), frozenset({"colours"}), at_ms)
        return reader.reports and reader.reports[0].parts["colours"]

    reader = FingerprintReader()
    until(lambda: version(0) == "none", "the first reading")
    monkeypatch.syspath_prepend(installed(tmp_path, colours="1"))
    assert version(0) == "none"
    until(lambda: version(10**6) == "1", "the next reading")


def test_the_driver_is_read_without_its_library(tmp_path):
    assert readers.read_driver(tmp_path) == "none"
    (tmp_path / "nvidia").mkdir()
    (tmp_path / "nvidia" / "version").write_text("570.86.15\n")
    assert readers.read_driver(tmp_path) == "570.86.15"


# -- the status and the plan ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("make", [lambda: Run(*"abcd"), lambda: Replicas("abcd")])
def test_a_standby_that_differs_is_named_and_taken_last(make):
    run = has(has(make(), "abd", {"GPU driver": "570", "numpy": "2.1"}), "c", {"GPU driver": "535", "other": "1"})
    assert named(run) == {"c": ("GPU driver: 535 instead of 570",)}
    assert "! c: differs from most active nodes (GPU driver: 535 instead of 570)" in run.text()
    assert run.loses("b").settle().active_map() == {"0": "a", "1": "d"}
    assert run.loses("a").settle().active_map() == {"0": "c", "1": "d"}


def test_neither_its_rack_nor_its_old_slot_makes_up_for_a_difference():
    run = has(Run(*"ab", maximum=5), "ab", {"numpy": "2"})
    run.join("near", failure_domain="b")
    run.join("far")
    has(has(run, ["far"], {"numpy": "2"}), ["near"], {"numpy": "1"}).loses("b").join("b", incarnation="b2")
    run.write(HostFingerprint(node_id="b", incarnation="b2", parts={"numpy": "1"}))
    assert run.settle().active_map() == {"0": "a", "1": "far"}


def test_most_active_nodes_are_the_measure_and_not_the_first():
    run = has(has(Run(*"abcd", active=3), "bcd", {"numpy": "2"}), "a", {"numpy": "1"})
    assert named(run) == {"a": ("numpy: 1 instead of 2",)}


# -- RDMA -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("down", "left"), [(1, "7 x 400 Gb/s + 1 x 100 Gb/s"), (8, "1 x 100 Gb/s")])
def test_a_standby_with_fewer_ports_is_named(host, down, left):
    made, run = host(), Run(*"abc")
    has(run, "ab", read_fingerprint([]))
    for number in range(down):
        made.set(f"mlx5_{number}", "state", "1: DOWN")
    has(run, "c", read_fingerprint([]))
    assert named(run) == {"c": (f"RDMA ports: {left} instead of 8 x 400 Gb/s + 1 x 100 Gb/s",)}


@pytest.mark.parametrize("rate", [100, 400])
def test_one_flap_of_a_storage_port_makes_no_host_unfit(host, rate):
    made = host(rate)
    assert made.set(STORAGE, "state", "1: DOWN").is_fit(TREND_READINGS - 1 if rate == 400 else 10)
    assert made.set(STORAGE, "state", "4: ACTIVE").set(STORAGE, "counters/link_downed", 1).is_fit(5)
    assert len(made.warnings) == (rate == 400)


def test_a_port_that_may_carry_the_training_must_not_stay_down(host):
    assert not host().set("mlx5_3", "state", "1: DOWN").is_fit(TREND_READINGS)


def test_a_port_that_may_carry_the_training_must_not_flap_twice(host):
    made = host()
    assert [made.set("mlx5_3", "counters/link_downed", count).is_fit() for count in (1, 2)] == [True, False]


def test_one_flap_of_a_port_that_was_chosen_for_nccl_is_a_fault(host):
    made = host(NCCL_IB_HCA=f"^{STORAGE}")
    assert made.set(STORAGE, "counters/link_downed", 5).is_fit()
    assert not made.set("mlx5_3", "counters/link_downed", 1).is_fit()


@pytest.mark.parametrize(
    ("counter", "rise", "is_fit"),
    [
        ("hw_counters/rx_icrc_encapsulated", 1, False),
        ("hw_counters/rx_roce_errors", 1, False),
        ("hw_counters/rx_drops", 5000, False),
        ("../../hw_counters/rx_drops", 5000, False),
        ("hw_counters/rx_drops", 3, True),
        ("hw_counters/local_ack_timeout_err", 5000, True),  # a peer has died
    ],
)
def test_roce_and_efa_count_their_errors_elsewhere(host, counter, rise, is_fit):
    made = host()
    assert [made.set("mlx5_3", counter, rise * (n + 1)).is_fit() for n in range(TREND_READINGS)][-1] == is_fit
