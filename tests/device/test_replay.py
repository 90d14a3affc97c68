"""On a device, replay accuses no healthy rank, never makes the host wait, and stays within the program's peak."""

import pytest

from tests.device import kit


@pytest.mark.parametrize(
    "case",
    [
        "equal_ranks_agree_and_a_wrong_bit_shows",
        "every_element_counts_in_a_digest",
        "the_host_never_waits",
        "the_peak_stays",
        "a_part_that_needs_a_whole_batch_waits_for_memory",
        "stand_ins_agree_and_keep_the_rules",
        "kernels_that_need_not_repeat_are_not_compared",
        "a_part_that_does_not_repeat_is_not_compared",
        "a_single_wrong_result_is_reported_and_accuses_no_rank",
        "the_backward_of_fused_attention_does_not_run",
        "other_threads_do_not_notice",
    ],
)
def test_replay(case: str) -> None:
    kit.run(kit.PROGRAMS / "replayed.py", case, env={"FAKECUDA_DEPTH": "100000"})
