"""What ``lmres doctor`` says about schedulers, and about the hosts of a run."""

import errno
import subprocess
import sys
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmres.cli.doctor import memory
from lmres.cli.doctor.host import check_copy_network
from lmres.cli.doctor.launch import check_frameworks, check_secret
from lmres.cli.doctor.probes import try_directory
from lmres.cli.doctor.run import check_bandwidth, check_budgets, check_clocks, check_run, describe_differences
from lmres.cli.doctor.scheduler import check_pod, check_scheduler, check_slurm
from lmres.drill.cluster import free_port
from lmres.observer.client import RunAddress
from lmres.policy.load import load_policy
from lmres.policy.schema import Policy, parse_policy
from lmres.rendezvous.protocol.records import VaultSummary
from lmres.system.auth import make_secret
from tests.support.messages import mentions

CONFIG = "KeepAliveTime           = SYSTEM_DEFAULT\nKillOnBadExit           = 0\nKillWait                = 30 sec\n"
SAVES = "schema_version: 1\ncheckpoint: {durable: {directory: x}}\n"


def policy(more: str = "") -> Policy:
    return parse_policy(SAVES + more, source="policy.yaml")


@pytest.mark.parametrize(
    ("given", "status", "words"),
    [
        (policy(), "ok", "30 s after SIGTERM"),
        (policy("recovery: {leave_within_s: 30}\n"), "warn", "agents take up to 30 s"),
        (Policy(), "warn", "only in memory"),
        (None, "ok", "KillWait"),
    ],
)
def test_slurm_must_wait_longer_than_the_agents_need(given: Policy | None, status: str, words: str) -> None:
    found = check_slurm(CONFIG, given)
    assert found.status == status and words in found.found


@pytest.mark.parametrize(
    ("endpoint", "mode", "status", "words"),
    [
        ("", None, "warn", "lmres secret FILE"),
        ("host0:29400", None, "warn", "lmres secret FILE"),
        ("127.0.0.1:29400;host1:29400", None, "warn", "lmres secret FILE"),
        ("localhost:29400", None, "ok", "your secret"),
        ("host0:29400", 0o600, "ok", "private"),
        ("host0:29400", 0o640, "fail", "chmod 600"),
    ],
)
def test_a_run_that_other_hosts_reach_needs_a_secret(
    tmp_path: Path, endpoint: str, mode: int | None, status: str, words: str
) -> None:
    file = tmp_path / "secret"
    make_secret(file)
    file.chmod(mode or 0o600)
    found = check_secret(str(file) if mode else None, endpoint, lambda: False)
    assert found.status == status and words in found.found + found.advice


def test_a_live_run_that_is_private_needs_no_secret_file() -> None:
    assert check_secret(None, "host0:29400", lambda: True).status == "ok"


def test_a_time_limit_is_shown_with_what_is_lost_then() -> None:
    found = check_slurm(CONFIG, Policy(), 5400).found
    assert mentions(found, "limit", "90 min") and mentions(found, "state", "lost")


def test_a_vault_with_a_slow_link_is_named() -> None:
    assert check_bandwidth({"a": 0}).status == "skip"
    assert check_bandwidth({"a": 10**9, "b": 5 * 10**8, "standby": 0}).status == "ok"
    slow = check_bandwidth({"a": 10**9, "b": 10**8})
    assert slow.status == "warn" and mentions(slow.found, "b with", "100 MB/s")


def test_a_shell_as_first_process_of_a_container_is_reported() -> None:
    assert check_pod("bash", policy()).status == "warn"
    assert check_pod("torchrun", policy()).status == "ok"


def test_without_a_scheduler_there_is_nothing_to_check() -> None:
    assert check_scheduler(None, {}).status == "skip"


def test_a_container_in_a_slurm_job_may_have_no_slurm(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert check_scheduler(None, {"SLURM_JOB_ID": "1"}).status == "skip"


@pytest.mark.parametrize(("vault_bytes", "status"), [(None, "ok"), (1 << 20, "ok"), (1 << 50, "warn")])
def test_a_killed_vault_must_exit_before_slurm_drains_its_node(monkeypatch, tmp_path, vault_bytes, status) -> None:
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\necho '{CONFIG}UnkillableStepTimeout   = 60 sec'\n")
    (tmp_path / "scontrol").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    result = check_scheduler(None, {"SLURM_JOB_ID": "1"}, vault_bytes=vault_bytes)
    assert result.status == status and mentions(result.found, "KillWait", "60 s", "UnkillableStepTimeout")
    assert ("UnkillableStepTimeout" in result.advice) == (status == "warn")


def test_hosts_with_another_version_are_named() -> None:
    assert describe_differences({"a": "1", "b": "1", "c": ""}) == ""
    assert describe_differences({"a": "1", "b": "2", "c": "1"}) == "1 on a, c; 2 on b"


def test_the_clocks_that_are_farthest_apart_are_named() -> None:
    assert check_clocks({"a": -0.5, "b": 0.3}).status == "ok"
    found = check_clocks({"a": -1.5, "b": 0.1, "c": 1.0})
    assert found.status == "warn" and mentions(found.found, "clock of c", "2.5 s ahead", "of a")


@pytest.mark.parametrize(("version", "status"), [("1.0.1", "ok"), ("99.0.0", "warn")])
def test_frameworks_are_named_and_not_imported(version, status, tmp_path, monkeypatch) -> None:
    def installed(package: str) -> str:
        if package != "accelerate":
            raise metadata.PackageNotFoundError(package)
        return version

    (tmp_path / "accelerate.py").write_text("raise RuntimeError('imported')")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(metadata, "version", installed)
    found = check_frameworks()
    assert found.status == status and f"accelerate {version}" in found.found and "deepspeed" not in found.found


@pytest.mark.parametrize(("code", "status"), [(errno.ENOSYS, "ok"), (errno.EIO, "fail")])
def test_a_mount_without_rename_is_named_and_passes(code, status, tmp_path, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(code, "planted")

    monkeypatch.setattr(Path, "rename", refuse)
    found = try_directory(tmp_path / "new")
    assert found.status == status and "rename" in found.found.replace(str(tmp_path), "")
    assert list(tmp_path.iterdir()) == []


def test_other_commands_do_not_import_torch_for_the_doctor() -> None:
    program = "import sys, lmres.cli.main; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], timeout=120, check=False).returncode == 0


def test_a_host_without_the_network_for_copies_is_told_what_it_has() -> None:
    has, lacks = (check_copy_network(policy(f"checkpoint.copy_network: {name}")) for name in ("lo", "nosuch"))
    assert (has.status, lacks.status) == ("ok", "warn") and mentions(lacks.found, "nosuch", "127.0.0.1")


def test_what_fits_into_the_vaults_is_passed_on() -> None:
    unknown = VaultSummary(memory_bytes=0, memory_limit_bytes=9, safe_step=None, copies=2, copies_wanted=2)
    fits = replace(unknown, state_bytes=2, buffers=4)
    assert check_budgets({"a": unknown}).status == "skip"
    assert check_budgets({"a": fits, "b": unknown}).status == "ok"
    tight = replace(fits, buffers=2, lacks="replay", shortage="the numbers")
    assert check_budgets({"a": fits, "b": tight}).status == "warn"
    found = check_budgets({"a": tight, "full": replace(tight, buffers=0, lacks="state")})
    assert (found.status, found.advice) == ("fail", "the numbers") and found.found.startswith("full:")


@pytest.fixture
def large_host(monkeypatch) -> None:
    monkeypatch.setattr(
        memory.psutil, "virtual_memory", lambda: SimpleNamespace(available=2400 << 30, total=2500 << 30)
    )
    monkeypatch.setattr(memory.cgroups, "memory_groups", list)


@pytest.mark.parametrize(
    ("policy", "shards", "status", "texts"),
    [
        ("", 64, "ok", ("100.0 GiB: 8 x the 12.5 GiB", "2 x for copies", "4 x for two older")),
        ("checkpoint.durable.directory: d", 64, "ok", ("62.5 GiB: 5 x", "1 x for a checkpoint")),
        ("detection.corruption.replay: no", 64, "ok", ("50.0 GiB: 4 x",)),
        ("checkpoint.durable: {directory: d, interval_s: null}", 64, "ok", ("112.5 GiB: 9 x",)),
        ("mode: quorum", 64, "ok", ("50.0 GiB: 4 x",)),
        (
            "",
            4,
            "warn",
            ("1600.0 GiB: 8 x", "corruption (DOES NOT FIT)", "at least 0.67", "detection.corruption.replay"),
        ),
        ("", 1, "warn", ("3200.0 GiB: 4 x", "protected (DOES NOT FIT)", "more hosts")),
    ],
)
def test_the_check_of_memory_works_out_what_a_state_takes(large_host, tmp_path, policy, shards, status, texts) -> None:
    (tmp_path / "policy.yaml").write_text(f"schema_version: 1\n{policy}")
    found = memory.check_memory(load_policy(tmp_path / "policy.yaml"), 800, shards)
    assert found.status == status and mentions(f"{found.found} {found.advice}", *texts)


def test_the_check_of_memory_says_how_large_a_state_fits(large_host, tmp_path) -> None:
    assert mentions(memory.check_memory().found, "1200.0 GiB", "600.0 GiB", "300.0 GiB", "150.0 GiB")
    (tmp_path / "policy.yaml").write_text("schema_version: 1\ncheckpoint: {memory_limit_fraction: 0.75, replicas: 3}\n")
    assert mentions(
        memory.check_memory(load_policy(tmp_path / "policy.yaml")).found, "1800.0 GiB", "900.0 GiB", "300.0 GiB"
    )


def test_a_run_that_has_not_started_is_no_warning() -> None:
    assert check_run(RunAddress(f"127.0.0.1:{free_port()}", "soon"), None)["run"].status == "skip"
