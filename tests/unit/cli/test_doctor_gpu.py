"""How ``lmres doctor --gpu`` rates its measurements."""

import math
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from lmres.cli.doctor import gpu
from lmres.cli.doctor.gpu_checks import (
    check_device_memory,
    check_gpus,
    check_overhead,
    check_pinning,
    check_resume,
    rate_assumptions,
)
from lmres.cli.doctor.gpu_fallback import OPTIONAL_PARTS, find_passing_policy
from lmres.cli.main import main
from lmres.drill.gpu import trial
from lmres.drill.gpu.assumptions.table import ASSUMPTIONS
from lmres.drill.gpu.reports import Checked, FinalState, Gpu, Machine, Timing, parse_reports
from lmres.policy.schema import parse_policy

GIB = 1 << 30
EVENTS = [
    {"event": "generation_started", "resume_step": 64},
    {"event": "recovery_completed", "exact": True, "total_s": 2.0},
]


def run_result(*events: dict[str, Any], step_ms: float = 50.0, **last_rank: Any) -> trial.RunResult:
    state = FinalState(rank=0, peak_bytes=1000, contexts=1, digest="a", weights=(3.0, 4.0))
    return trial.RunResult(
        timings=[Timing(rank=0, step_ms=50.0), Timing(rank=1, step_ms=step_ms)],
        final_states=[state, replace(state, rank=1, **last_rank)],
        events=[*EVENTS, *events],
    )


@pytest.mark.parametrize(
    ("protected", "status", "words"),
    [
        (run_result(), "ok", "bit for bit"),
        (run_result(digest="b", weights=(3.0, 4.00001)), "ok", "rounding"),
        (run_result(digest="b", weights=(3.0, 4.01)), "fail", "differ"),
        (run_result(digest="b", weights=(3.0, math.nan)), "fail", "differ"),
        (run_result({"event": "generation_started", "resume_step": 0}), "fail", "did not resume exactly"),
        (run_result({"event": "resume_degraded", "to": "state", "reason": "another batch"}), "fail", "another batch"),
        (run_result({"event": "protection_off", "parts": ["checkpoint"], "reason": "no memory"}), "fail", "no memory"),
        (run_result({"event": "protection_off", "parts": ["corruption"], "reason": "one replica"}), "ok", "step 64"),
    ],
)
def test_resume(protected: trial.RunResult, status: str, words: str) -> None:
    result = check_resume(run_result(), protected)
    assert result.status == status
    assert words in result.found


def test_device_memory() -> None:
    assert check_device_memory(run_result(), run_result(peak_bytes=1010)).status == "ok"
    assert check_device_memory(run_result(), run_result(peak_bytes=1100)).status == "warn"
    assert check_device_memory(run_result(), run_result(peak_bytes=2000)).status == "fail"
    assert check_device_memory(run_result(), run_result(contexts=2)).status == "fail"
    before_kill = Timing(rank=0, step_ms=50.0, peak_bytes=2000)
    assert check_device_memory(run_result(), replace(run_result(), timings=[before_kill])).status == "fail"


def test_overhead_only_warns() -> None:
    assert check_overhead(run_result(), run_result(step_ms=51.0)).status == "ok"
    assert check_overhead(run_result(), run_result(step_ms=500.0)).status == "warn"


@pytest.mark.parametrize(
    ("free_gib", "error", "status"), [(79, "", "ok"), (40, "", "warn"), (1, "", "fail"), (0, "exclusive", "fail")]
)
def test_a_busy_gpu_is_named(free_gib: int, error: str, status: str) -> None:
    idle = Gpu(name="H100", free_bytes=79 * GIB, total_bytes=80 * GIB)
    result = check_gpus(Machine(versions={}, gpus=(idle, replace(idle, free_bytes=free_gib * GIB, error=error))))
    assert result.status == status
    assert ("cuda:1" in result.found) == (status != "ok")


def test_a_report_is_found_after_other_output_and_may_hold_nan() -> None:
    lines = ["step 10", 'NCCL INFO report FinalState {"rank": 1, "digest": "a", "weights": [NaN]}']
    (report,) = parse_reports(lines, FinalState)
    assert math.isnan(report.weights[0])


def test_a_driver_that_hangs_runs_into_the_time_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = tmp_path / "hangs.py"
    script.write_text("import time; time.sleep(600)")
    monkeypatch.setattr(trial, "PROBE", script)
    with pytest.raises(trial.TrialTimeout):
        trial.probe_machine(tmp_path, deadline_s=time.monotonic())


@pytest.mark.parametrize(
    "option", ["--hosts=2", "--policy=policy.yaml", "--patches", "--trial-limit=0", "--sharded-over=2"]
)
def test_an_option_that_would_be_ignored_is_refused(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", "--gpu", option]) == 64
    assert option.partition("=")[0] in capsys.readouterr().err


@pytest.mark.parametrize(
    ("job_gib", "status", "words"), [(None, "ok", "--total-state-gib"), (100, "ok", "20"), (400, "warn", "about 80")]
)
def test_the_exit_is_rated_at_the_size_of_the_job(job_gib: int | None, status: str, words: str) -> None:
    times = trial.PinningTimes(total_bytes=100 * GIB, pin_s=10.0, exit_s=20.0, failed_chunks=0)
    result = check_pinning(times, job_gib and job_gib * GIB)["worker_exit"]
    assert result.status == status and words in result.found
    assert check_pinning(replace(times, failed_chunks=1), None)["pinning"].status == "warn"


@pytest.mark.parametrize(
    ("culprits", "off"),
    [*(({part}, [part]) for part in OPTIONAL_PARTS), ({"warm workers", "detection"}, list(OPTIONAL_PARTS))],
    ids=[*OPTIONAL_PARTS, "two parts"],
)
def test_the_fallback_policy_turns_off_what_fails(culprits: set[str], off: list[str]) -> None:
    result = find_passing_policy(culprits.issubset)
    summary, _, policy = result.found.partition("\n")
    assert result.status == "warn" and f"without {', '.join(off)}, which" in summary
    assert parse_policy(f"{policy}\n{trial.NO_HEALTH_CHECKS}", source="") != parse_policy(
        trial.DEFAULT_POLICY + trial.NO_HEALTH_CHECKS, source=""
    )


def test_a_failure_that_does_not_recur_is_blamed_on_no_part() -> None:
    assert "with the default policy" in find_passing_policy(lambda parts: True).found


def test_only_broken_assumptions_fail_and_each_has_its_name() -> None:
    first, second, third, *_ = ASSUMPTIONS
    results = rate_assumptions(
        [
            Checked(name=first, status="holds"),
            Checked(name=second, status="broken", detail="it has waited"),
            Checked(name=third, status="unchecked", detail="needs 2 GPUs"),
        ]
    )
    assert {name: result.status for name, result in results.items()} == {"assumptions": "warn", second: "fail"}
    assert "1 of 3" in results["assumptions"].found and f"(needs 2 GPUs): {third}" in results["assumptions"].found
    assert "it has waited" in results[second].found and ASSUMPTIONS[second].consequence in results[second].advice


@pytest.mark.parametrize("arguments", [["--gpu", "--only", "dpp"], ["--only", "ddp"]], ids=str)
def test_a_wrong_selection_is_refused(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["doctor", *arguments]) == 64
    assert "--only" in capsys.readouterr().err


def test_a_trial_that_times_out_leaves_the_others_their_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    allowed_s = {}

    def hang(self: trial.GpuTrial) -> None:
        nonlocal now_s
        allowed_s[self.strategy] = self.deadline_s - now_s
        now_s = self.deadline_s
        raise trial.TrialTimeout("no step")

    monkeypatch.setattr(gpu, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(trial.GpuTrial, "run_baseline", hang)
    results = gpu._run_trials(tmp_path, list(trial.STRATEGIES), ranks=2, limit_s=100)
    assert allowed_s == dict.fromkeys(trial.STRATEGIES, 100)
    assert all("--trial-limit" in result.advice for result in results.values())
