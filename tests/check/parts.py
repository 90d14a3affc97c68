"""The parts of the tests, by what they need. Each test is in one, and has its name as a marker: ``pytest -m stories``.

A new test needs no entry here, unless it needs what not every machine has (``NEEDS``) or is a test of detection
(``ALONE``). Entries name a file below ``tests``, or one function in it.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TESTS = ROOT / "tests"

PARTS = {
    "source": "formatting, lint, types, the rules of imports, the documents and the site",
    "quick": "unit, golden and property tests",
    "seeds": "the simulator: its seeds, and the bugs that are planted in it",
    "contracts": "contract suites, and tests on the simulated device",
    "stories": "runs of real agents with several faults each",
    "agents": "the other end-to-end tests on one host",
    "signals": "signals of a scheduler to each part of a job, with and without a handler",
    "namespaces": "hosts made of network namespaces; needs root",
    "slurm": "the recipe for Slurm, with a real one; needs root",
    "kubernetes": "the recipe for Kubernetes, with a real API server and Job controller",
    "browser": "the dashboard and the site in Chromium",
    "frameworks": "other training frameworks",
    "current_frameworks": "Megatron Core and TorchTitan in versions that need Python 3.12",
    "corpus": "the programs of tests/corpus, also those of other libraries, each with a failure",
    "trainers": "the public trainers of the corpus, such as torchtune and Composer, each with a failure",
    "drawn_programs": "generated programs of any seed, with the libraries that they use",
    "modes": "frameworks that lose a worker and then a node, or that compute wrong results",
    "matrix": "kills in both modes with other versions of torch and Python, and with conda's; installs about 20 GB",
    "install": "the wheel, the sdist and a git URL, each installed into a new environment; needs a package index",
    "size": "16 workers on 2 agents, 32 agents with workers, and 4,096 played hosts; needs 10 GiB of memory",
}
FOLDERS = {
    "contract": "contracts",
    "corpus": "corpus",
    "device": "contracts",
    "e2e": "agents",
    "e2e/hosts": "namespaces",
    "sim": "seeds",
    "stories": "stories",
}
"""The part of the tests in a folder; the innermost folder counts. Those of other folders are quick."""

NEEDS = {
    "check/test_source.py": "source",
    "contract/adapters/test_format4_loops.py::test_the_loop_of_a_library_continues": "corpus",
    "contract/quorum/test_links.py": "namespaces",
    "corpus/test_all.py::test_a_trainer_is_as_good_as_expected": "trainers",
    "corpus/test_device.py::test_a_quick_row": "contracts",
    "generated/objects/test_objects.py": "corpus",
    "generated/objects/test_objects.py::test_the_table_of_a_tracker_has_all_rows": "agents",
    "generated/quorum/test_seeds.py": "stories",
    "generated/test_seeds.py::test_a_drawn_program_ends_right_or_stops_rightly": "drawn_programs",
    "generated/test_seeds.py": "stories",
    "e2e/frameworks/test_every_mode.py": "modes",
    "e2e/frameworks/test_recipes.py": "modes",
    "e2e/packaging/test_current_frameworks.py": "current_frameworks",
    "e2e/store/test_etcd.py::test_all_nodes_are_cut_off_from_the_store_and_none_is_replaced": "namespaces",
    "e2e/store/test_etcd.py::test_any_host_may_be_lost_and_then_another": "namespaces",
    "e2e/store/test_etcd.py::test_half_of_the_hosts_are_cut_off": "namespaces",
    "e2e/checkpoints/test_export.py::test_a_layout_of_a_framework_is_exported_whole_or_refused": "frameworks",
    "e2e/checkpoints/test_export.py::test_from_pretrained_loads_the_export_of_a_trainer": "frameworks",
    "e2e/frameworks/test_framework_loaders.py": "frameworks",
    "e2e/frameworks/test_frameworks.py": "frameworks",
    "e2e/frameworks/test_torchtitan_graphs.py": "current_frameworks",
    "e2e/frameworks/test_torchtitan_graphs.py::test_0_3_resumes_exactly": "frameworks",
    "e2e/frameworks/test_torchtitan_graphs.py::test_0_3_has_its_nan_undone": "frameworks",
    "device/test_torchtitan.py": "current_frameworks",
    "device/test_torchtitan.py::test_0_3_equals_its_eager_run": "frameworks",
    "device/test_torchtitan.py::test_0_3_trains_on_after_a_nan": "frameworks",
    "e2e/code/test_update.py::test_a_framework_that_loads_its_own_checkpoint": "frameworks",
    "e2e/docs/test_guides.py::test_a_framework": "frameworks",
    "e2e/docs/test_guides.py::test_your_own_trainer": "frameworks",
    "contract/adapters/test_declared.py::test_a_torchdata_loader_continues_too": "frameworks",
    "contract/adapters/test_declared.py::test_a_torchdata_loader_continues_with_its_unused_samples": "frameworks",
    "contract/adapters/test_declared.py::test_a_snapshot_of_release_0_10_continues": "frameworks",
    "e2e/docs/test_guides.py::test_slurm": "slurm",
    "e2e/hosts/test_readme.py::test_accelerate_launch": "frameworks",
    "e2e/hosts/test_readme.py::test_srun": "slurm",
    "e2e/recovery/test_hosts.py": "namespaces",
    "e2e/packaging/test_install.py": "install",
    "e2e/recipes/test_job_controller.py": "kubernetes",
    "e2e/launch/test_launch_hosts.py": "namespaces",
    "e2e/launch/test_launch_hosts.py::test_two_trainings_under_slurm": "slurm",
    "e2e/packaging/test_matrix.py": "matrix",
    "e2e/health/test_network.py": "namespaces",
    "e2e/health/test_network.py::test_network_errors_that_go_on_end_with_75_and_the_state_in_files": "agents",
    "e2e/health/test_network.py::test_a_standby_with_a_wrong_product_is_not_used": "agents",
    "e2e/health/test_network.py::test_a_rank_that_leaves_early_is_no_network_error": "agents",
    "e2e/frameworks/test_padded_batches.py::test_a_small_llama": "frameworks",
    "e2e/launch/test_prefix.py::test_accelerate_keeps_its_configuration": "frameworks",
    "e2e/launch/test_prefix.py::test_slurm_loses_its_first_node": "slurm",
    "e2e/quorum/test_quorum.py::test_only_one_side_of_a_divided_network_goes_on": "namespaces",
    "e2e/quorum/test_quorum_estimates.py::test_the_metric_of_a_trainer_is_true_or_named": "frameworks",
    "e2e/quorum/test_quorum_meshes.py::test_torchtitan_goes_on_without_a_replica": "frameworks",
    "e2e/quorum/test_quorum_resume.py::test_a_trainer_comes_back_with_its_own_data": "frameworks",
    "e2e/recipes/test_recipes.py": "namespaces",
    "e2e/recipes/test_recipes.py::test_slurm_requeues_a_job_that_can_continue": "slurm",
    "e2e/recipes/test_recipes.py::test_slurm_with_lmres_only_in_the_image": "slurm",
    "e2e/recipes/test_recipes.py::test_slurm_requeues_a_job_that_has_lost_its_first_node": "slurm",
    "e2e/recipes/test_recipes.py::test_three_jobs_with_a_time_limit_end_like_one": "slurm",
    "e2e/resizing/test_resizing.py::test_a_trainer_continues_on_fewer_ranks": "frameworks",
    "e2e/resizing/test_resizing_position.py::test_a_trainer_completes_its_epochs_on_more_ranks": "frameworks",
    "e2e/security/test_default_secret.py::test_hosts_get_a_secret_if_they_share_a_directory": "namespaces",
    "e2e/shutdown/test_signals.py::test_any_signal_to_any_process": "signals",
    "e2e/docs/test_site.py": "browser",
    "e2e/recovery/test_size.py": "size",
    "e2e/store/test_store_host.py": "namespaces",
    "e2e/store/test_store_host.py::test_is_host_singles_out_an_agent_on_one_machine": "agents",
    "e2e/stragglers/test_stragglers.py::test_the_host_with_a_delayed_link_is_named_and_stays": "namespaces",
    "e2e/monitoring/test_top_and_dashboard.py": "browser",
    "e2e/quorum/test_torchft.py::test_torchtitan_with_its_option_for_torchft": "frameworks",
    "e2e/frameworks/test_trainers.py": "frameworks",
    "e2e/checkpoints/test_user_checkpoints.py::test_save_pretrained_may_work_between_its_files": "frameworks",
    "sim/test_size.py": "size",
}
"""The part of tests that need root, a large program or the frameworks. A function's entry counts before its file's."""

ALONE = {
    "contract/adapters/test_worker_watch.py::test_time_waiting_for_others_is_separate",
    "e2e/shutdown/test_completion.py::test_a_teardown_that_never_ends_is_a_hang",
    "e2e/shutdown/test_completion.py::test_an_upload_after_the_end_is_reported_and_not_ended",
    "e2e/hangs/test_device_backends.py",
    "e2e/hangs/test_device_hangs.py",
    "e2e/gpu/test_cuda_graphs.py::test_a_host_that_never_starts_its_replay_is_named",
    "e2e/stragglers/test_device_stragglers.py",
    "e2e/tools/test_drill.py",
    "e2e/transparency/test_step_calls.py",  # in a slow step, something is always due
    "e2e/hangs/test_hangs.py",
    "e2e/hangs/test_late_hangs.py",
    "e2e/recovery/test_hosts.py",
    "e2e/hangs/test_no_false_alarm.py",
    "e2e/recovery/test_nodes_die.py",
    "e2e/quorum/test_quorum.py::test_the_others_go_on_when_a_replica_is_frozen_hangs_or_fails",
    "e2e/quorum/test_quorum_detection.py",
    "e2e/recovery/test_size.py",
    "e2e/resume/test_fails_closed.py::test_the_agent_ends_any_other_stall",
    "e2e/resume/test_fails_closed.py::test_a_fault_in_a_refusal_does_not_lift_it",
    "e2e/store/test_store_fails.py::test_a_store_frozen_for_20_seconds_is_forgiven",
    "e2e/stragglers/test_stragglers.py",
    "e2e/hangs/test_stuck.py",
}
"""Tests of hangs, stragglers, heartbeats and false alarms. The load of another test would be a fault that they have not
planted, so no other test runs beside them. The stories have limits of several seconds instead."""


def files() -> list[str]:
    """Return the files with tests."""
    return sorted(path.relative_to(ROOT).as_posix() for path in TESTS.rglob("test_*.py"))


def part_of(test: str) -> str:
    """Return the part of a test, which is given by pytest's id."""
    entry = _entry(test, NEEDS)
    if entry:
        return NEEDS[entry]
    folders = [folder for folder in FOLDERS if test.removeprefix("tests/").startswith(f"{folder}/")]
    return FOLDERS[max(folders, key=len)] if folders else "quick"


def file_of(test: str) -> str:
    return test.partition("::")[0]


def can_have_default_tests(file: str) -> bool:
    """Return whether the default check must collect a file. Collecting all would take it a minute longer."""
    text = (ROOT / file).read_text(encoding="utf-8")
    return part_of(file) in ("source", "quick") or "mark.default" in text or "in_default=" in text


def runs_alone(test: str) -> bool:
    return _entry(test, ALONE) is not None


def has_alone(file: str) -> bool:
    return any(f"tests/{entry}".partition("::")[0] == file for entry in ALONE)


def _entry(test: str, table: Collection[str]) -> str | None:
    function = test.removeprefix("tests/").partition("[")[0]
    return next((entry for entry in (function, function.partition("::")[0]) if entry in table), None)
