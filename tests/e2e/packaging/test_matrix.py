"""Other versions of torch and Python (``tests.environments``) pass the tests that kill, reshard and export."""

import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests import environments
from tests.support import drawn

TESTS = (
    "unit/quorum/test_torch_versions.py",
    "contract/quorum/test_lanes.py::test_only_the_destination_gets_the_result_of_a_gather_into_one_tensor",
    "contract/autoresume/test_resizing.py::test_fsdp2_from_4_ranks_to_3_and_back_with_failures_between",
    "contract/export/test_export_groups.py",
    "unit/autoresume/test_variables.py",
    "unit/autoresume/test_frames.py",
    "unit/autoresume/test_leftovers.py",
    "unit/autoresume/test_untraced_setup.py",
    "contract/adapters/test_loader_signals.py",
    "contract/autoresume/test_loop_exits.py",
    "contract/autoresume/test_seek_python_versions.py",
    *(
        f"corpus/test_all.py::test_a_row_is_as_good_as_expected[{row}]"
        for row in (
            "small/cycle x2",
            "small/averages x2",
            "effects/bucket buffer",
            "forms/entry_points thread x2",
            "forms/late_objects hooks epochs",
        )
    ),
    "e2e/shutdown/test_signals.py::test_a_handler_that_ends_the_loop_is_no_success[all]",
    "e2e/snapshots/test_state.py::test_a_worker_then_a_node_killed_at_random[0]",
    "e2e/snapshots/test_state.py::test_a_recovery_with_interpreters_that_really_start",
    "e2e/code/test_pinned_code.py::test_recoveries_ignore_edits[warm]",
    "e2e/code/test_update.py::test_a_plain_loop",
    "e2e/quorum/test_quorum.py::test_the_others_go_on_when_a_worker_is_killed_and_it_comes_back",
    "stories/test_groups.py::test_a_manager_loses_one_replica_and_then_all",
)
DEVICE_TESTS = {
    "simulator": ("device", "--ignore=tests/device/test_torchtitan.py"),
    "hangs": tuple(f"e2e/hangs/test_{name}.py" for name in ("device_backends", "device_hangs", "late_hangs", "stuck")),
    "recovery": (
        *(f"e2e/gpu/test_device_{name}.py" for name in ("errors", "recovery", "timing")),
        "e2e/gpu/test_gpu_script.py::test_parts_for_cuda_include_assumptions_that_the_simulated_device_meets",
        "e2e/stragglers/test_device_stragglers.py",
    ),
    "quorum": ("e2e/quorum/test_device_quorum.py",),
}
"""The tests of the simulated device. The other parts run them with the pinned torch."""
RUN_S = 3000


@pytest.mark.timeout(4 * environments.INSTALL_S + RUN_S)
@pytest.mark.parametrize("name", drawn.cases([name for name in environments.ENVIRONMENTS if name != "pinned_cuda"], 2))
def test_both_modes_and_torchfts_api_recover(tmp_path: Path, name: str) -> None:
    assert_pass_in(name, tmp_path, TESTS)


@pytest.mark.timeout(4 * environments.INSTALL_S + RUN_S)
@pytest.mark.parametrize("name", ["newest"])
@pytest.mark.parametrize("topic", DEVICE_TESTS)
def test_the_simulated_device_with_the_default_nccl_backend(tmp_path: Path, topic: str, name: str) -> None:
    """This fails if the simulator does not know the newest torch, because its tests would then be skipped."""
    assert_pass_in(
        name, tmp_path, DEVICE_TESTS[topic], check="from tests.device import needs; exit(needs.why_no_device() or 0)"
    )


@pytest.mark.timeout(4 * environments.INSTALL_S + RUN_S)
@pytest.mark.parametrize("name", ["pinned_cuda", "newest"])
@pytest.mark.parametrize("topic", ["recovery", "script", "doctor", "broken"])
def test_the_cuda_build_on_the_stub(tmp_path: Path, topic: str, name: str) -> None:
    assert_pass_in(name, tmp_path, ["stub/cases.py", f"-ktest_{topic}_"], on_stub=True)


def assert_pass_in(name: str, folder: Path, tests: Sequence[str], *, check: str = "", on_stub: bool = False) -> None:
    """``check``: Python code that must succeed in the environment first. ``on_stub``: see ``tests/stub``."""
    try:
        python = environments.build(name)
    except environments.Missing as error:
        pytest.skip(str(error))
    subprocess.run([python, "-c", check], cwd=environments.ROOT, timeout=60, check=True)
    options = ("-p", "no:randomly", "-p", "no:cacheprovider", "--tb=short", f"--basetemp={folder}/t")
    command = [python, "-m", "pytest", *options, *(test if test.startswith("-") else f"tests/{test}" for test in tests)]
    if on_stub:
        command = [python, "-m", "tests.stub.library", *command]
    done = subprocess.run(command, cwd=environments.ROOT, capture_output=True, text=True, timeout=RUN_S, check=False)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2000:]
