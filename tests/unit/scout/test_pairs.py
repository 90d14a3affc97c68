"""Which host a check in pairs names, and what the RDMA ports of a host say."""

from pathlib import Path

import pytest

from lmres.scout.health import rdma
from lmres.scout.health.pairs import PairCheck, PairResult, diagnose_host, ring_partners
from lmres.scout.health.probes.readers import read_ports
from lmres.scout.health.rules import TREND_READINGS, HealthTracker

GOOD, SLOW, BROKEN = PairResult(seconds=0.01), PairResult(seconds=0.5), PairResult(error="timed out")


def named(ring: str, bad: str, result: PairResult = BROKEN, others: PairResult = GOOD, **fields) -> str:
    records = {
        name: PairCheck(
            node_id="",
            by=name,
            token="",
            results={other: result if {name, other} & set(bad) else others for other in ring_partners(ring, name)},
            **{field: values[ring.index(name)] for field, values in fields.items()},
        )
        for name in ring
    }
    return "".join(
        name for name in ring if diagnose_host(records[name], [records[n] for n in ring_partners(ring, name)])
    )


@pytest.mark.parametrize("result", [BROKEN, SLOW])
@pytest.mark.parametrize(
    ("ring", "bad", "found"),
    [
        ("abc", "", ""),
        ("abc", "b", "b"),
        ("abcd", "a", "a"),
        ("abcde", "e", "e"),
        ("abcdef", "bc", "bc"),
        ("abcdef", "bd", "bd"),  # c has failed with both, too
        ("abcd", "abcd", ""),
        ("ab", "a", ""),
    ],
)
def test_only_a_host_whose_partners_do_well_with_others_is_named(ring, bad, found, result) -> None:
    assert named(ring, bad, result) == found


def test_inconclusive_results() -> None:
    assert named("abc", "a", PairResult(seconds=0.09), PairResult(seconds=0.001)) == "", "a busy processor"
    assert named("abc", "a", PairResult(devices=8, error="ncclSystemError")) == "", "the others have tried gloo"
    assert named("abc", "", has_rdma=[False, True, None]) == ""
    assert named("abc", "", has_rdma=[False, True, True]) == "a"


@pytest.mark.parametrize("size", range(2, 10))
def test_all_pairs_meet_in_three_rounds(size) -> None:
    ring = [str(n) for n in range(size)]
    waiting = {name: list(ring_partners(ring, name)) for name in ring}
    for _ in range(3):
        for name in [name for name, left in waiting.items() if left and waiting[left[0]][:1] == [name]]:
            waiting[name].pop(0)
    assert not any(waiting.values())


@pytest.mark.parametrize(
    ("choice", "selected"),
    [
        ("", ["mlx5_1:1", "mlx5_1:2", "mlx5_10:1"]),
        ("mlx5_1:1", ["mlx5_1:1", "mlx5_10:1"]),
        ("=mlx5_1", ["mlx5_1:1", "mlx5_1:2"]),
        ("^=mlx5_1:2,mlx5_10", ["mlx5_1:1"]),
    ],
)
def test_the_ports_that_nccl_may_use_are_read(tmp_path: Path, choice, selected) -> None:
    for device, port in (("mlx5_1", 1), ("mlx5_1", 2), ("mlx5_10", 1)):
        counters = tmp_path / device / "ports" / str(port) / "counters"
        counters.mkdir(parents=True)
        counters.with_name("state").write_text("4: ACTIVE\n")
        for name, count in (("link_downed", 1), ("symbol_error", 2), ("port_rcv_errors", 3), ("port_xmit_data", 9)):
            (counters / name).write_text(f"{count}\n")
    ports = read_ports(tmp_path, {"NCCL_IB_HCA": choice})
    assert [(p.name, p.state, p.link_down_count, p.errors) for p in ports] == [
        (name, "ACTIVE", 1, 5) for name in selected
    ]
    assert read_ports(tmp_path, {"NCCL_IB_DISABLE": "1"}) == ()


def fit_after(*readings: dict | None) -> bool:
    judge, first, active = HealthTracker(), {}, {}
    for changes in readings:
        ports = [] if changes is None else [rdma.RdmaPort(**{"name": "mlx5_0:1", "state": "ACTIVE", **changes})]
        judge.update([rdma.evaluate_ports(first, active, ports)], 0)
        active |= {port.name: port for port in ports if port.is_active}
        first = active | first
    return judge.verdict().is_healthy


def test_which_ports_make_a_host_unhealthy() -> None:
    assert fit_after({"state": "DOWN"}, {"state": "DOWN"}), "it has no cable"
    assert fit_after({"errors": 7, "link_down_count": 2}, *[{"errors": 9, "link_down_count": 2}] * 5), (
        "old errors, and a burst"
    )
    assert not fit_after({}, {"state": "INIT"})
    assert not fit_after({}, None)
    assert not fit_after({}, *[{"link_down_count": 1}] * 5), "it went down between two readings"
    assert not fit_after(*({"errors": n} for n in range(TREND_READINGS + 1)))
