"""The simulated device behaves as CUDA does, and shows the bugs that CUDA would."""

import re
import signal
from pathlib import Path

import pytest

from tests.device import kit
from tests.device.tolerance import deviations

SEMANTICS, BUGS, TRAIN = (kit.PROGRAMS / f"{name}.py" for name in ("semantics", "bugs", "train"))
CASES = re.findall(r"^def (\w+)\(\):", SEMANTICS.read_text(), re.MULTILINE)
SEEDED = kit.PROGRAMS / "seeded.py"
SEEDED_CASES = re.findall(r"^def (\w+)\(\):", SEEDED.read_text(), re.MULTILINE)


@pytest.mark.parametrize("case", CASES)
def test_semantics(case: str) -> None:
    assert "Exception ignored" not in kit.run(SEMANTICS, case).stderr


@pytest.mark.parametrize(
    ("bug", "total"), [("stream_wait", "nan"), ("record_stream", "0.0"), ("pinned_too_early", "nan")]
)
def test_a_race_gives_a_wrong_result(bug: str, total: str) -> None:
    assert [kit.run(BUGS, bug, how).stdout.strip() for how in ("right", "wrong")] == ["256.0", total]


def test_a_child_cannot_use_the_device_of_its_parent() -> None:
    assert kit.run(BUGS, "fork_after_init", "right").stdout.strip() == "256.0"
    failed = kit.run(BUGS, "fork_after_init", "wrong", check=False)
    assert failed.returncode == 1
    assert "RuntimeError: Cannot re-initialize CUDA in forked subprocess" in failed.stderr


def test_the_host_cannot_read_device_memory() -> None:
    program = """
        import ctypes, resource
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        ctypes.string_at(torch.ones(1, device="cuda").data_ptr(), 4)
    """
    assert kit.run(program, check=False).returncode == -signal.SIGSEGV


def test_a_process_ends_after_its_queued_kernels() -> None:
    program = """
        import os
        for _ in range(40):
            fakecuda.busy(0.03)
        fakecuda.launch(lambda: os.write(1, b"last"))
    """
    assert kit.run(program).stdout == "last"


def test_an_unknown_torch_is_refused() -> None:
    failed = kit.run("fakecuda.tables.check('9.1.0')", check=False)
    assert re.search(r"ImportError: .* torch 9\.1\.0 .* It needs the CPU wheel of torch 2\.", failed.stderr)


@pytest.mark.parametrize(("kind", "ranks"), [("ddp", 2), ("fsdp", 2), ("hsdp", 4)])
def test_late_streams_do_not_change_the_result_of_a_right_program(kind: str, ranks: int) -> None:
    prompt, late = (kit.run_ranks(TRAIN, ranks, kind, "3", env={"FAKECUDA_LAG_S": lag}) for lag in ("0", "0.003"))
    assert [each.stdout for each in prompt] == [each.stdout for each in late]
    assert all("FINAL" in each.stdout for each in late)


def test_fsdp_frees_its_parameters_and_saves_them(tmp_path: Path) -> None:
    kit.run_ranks(kit.PROGRAMS / "sharding.py", 2, str(tmp_path))


@pytest.mark.parametrize("case", SEEDED_CASES)
def test_seeded_timing_and_noise(case: str) -> None:
    kit.run(SEEDED, case, env={"FAKECUDA_SEED": "1"})


def test_the_noise_repeats_with_its_seed_and_differs_between_processes() -> None:
    def output(**env: str) -> str:
        program = "torch.manual_seed(0); print(torch.nn.Linear(8, 64).cuda()(torch.ones(1, 8).cuda()).tolist())"
        return kit.run(program, env={"FAKECUDA_SEED": "1", **env}).stdout

    first, exact = output(), output(FAKECUDA_SEED="")
    assert (output(), output(FAKECUDA_NOISE="0")) == (first, exact)
    assert len({first, exact, output(FAKECUDA_SEED="2"), output(RANK="1"), output(LMRES_GENERATION="2")}) == 5


def test_replicas_stay_identical_under_noise() -> None:
    program = """
        dist.init_process_group("nccl")
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
        optimizer = torch.optim.AdamW(model.parameters())
        for _ in range(3):
            model(torch.randn(4, 8, device="cuda")).square().sum().backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
        print(model.module.weight.tolist())
    """
    first, second = kit.run_ranks(program, 2, env={"FAKECUDA_SEED": "1"})
    assert first.stdout == second.stdout


def test_a_cpu_program_is_ported_but_the_calls_of_lmres_are_not() -> None:
    program = """
        from fakecuda import porting
        porting.install()
        dist.init_process_group("gloo")
        model, batch = torch.nn.BatchNorm1d(4).to("cpu"), torch.ones(2, 4)
        dist.all_reduce(batch)
        torch.nn.functional.mse_loss(model(batch), batch).backward()
        print(dist.get_backend(), batch.device, model.running_mean.device, model.bias.grad.numpy())
        eval("weight + batch", {"__name__": "lmres.planted", "weight": model.weight, "batch": batch})
    """
    (done,) = kit.run_ranks(program, 1, check=False)
    assert done.stdout == "nccl cpu cuda:0 [-0.5 -0.5 -0.5 -0.5]\n", done.stderr
    assert "on the same device" in done.stderr and "1 forwards on the device, 0 on the host" in done.stderr


@pytest.mark.parametrize(
    ("found", "is_near"),
    [
        ("<cuda:1.0,0.502> 20 0.25001 cccccccc", True),
        ("<cuda:1.0,0.51> 20 0.25 aaaaaaaa", False),
        ("<cuda:nan,nan> 20 0.25 aaaaaaaa", False),
        ("<cpu:1.0,0.5> 20 0.25 aaaaaaaa", False),
        ("<cuda:1.0,0.5> 21 0.25 aaaaaaaa", False),
        ("<cuda:1.0,0.5> 20 0.26 aaaaaaaa", False),
    ],
    ids=["noise", "weights", "nan", "device", "steps", "loss"],
)
def test_only_noise_is_tolerated(found: str, is_near: bool) -> None:
    clean, control = "<cuda:1.0,0.5> 20 0.25 aaaaaaaa", "<cuda:1.0,0.5001> 20 0.25 bbbbbbbb"
    assert bool(deviations(found, clean, control)) != is_near


def test_more_clean_runs_excuse_only_the_values_that_they_differ_in() -> None:
    more = iter(["0.26 0.5", "not needed"])
    assert not deviations("0.27 0.5", "0.25 0.5", "0.25 0.5", more)
    assert list(more) == ["not needed"]
    (wrong,) = deviations("0.27 0.6", "0.25 0.5", "0.25 0.5", ["0.26 0.5"])
    assert wrong.startswith("value 1 is 0.6")


def test_without_noise_a_value_must_be_equal_if_the_clean_runs_agree() -> None:
    assert not deviations("0.25001", "0.25", "0.25")
    assert deviations("0.25001", "0.25", "0.25", is_noisy=False)
