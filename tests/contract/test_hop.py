"""With ``workers.resume: hop`` a plain loop repeats a few hundred steps at any age. ``e2e/test_hop.py`` has more."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.contract.hop_kit import Hops, said
from tests.contract.resume_kit import Nursery


def test_two_ranks_hop_over_epochs_and_again_after_a_second_failure(nursery: Nursery, tmp_path: Path) -> None:
    hops = Hops(nursery, tmp_path, "epochs", 600, ranks=2)
    hops.record(400)
    once = hops.resumed(400, keep=[600])
    assert hops.repeated(once) == 32 + 400 - 256
    twice = hops.resumed(600)
    assert hops.repeated(twice) == 32 + 600 - 384
    assert said(twice) == ["hopped from step 32 to step 384"] * 2


def test_a_stream_in_loader_workers_is_not_read_again(nursery: Nursery, tmp_path: Path) -> None:
    hops = Hops(nursery, tmp_path, "stream --workers", 400)
    hops.record()
    assert hops.repeated(hops.resumed()) == 32 + 400 - 256


def test_after_a_wrong_hop_the_next_process_repeats_all_steps(nursery: Nursery, tmp_path: Path) -> None:
    hops = Hops(nursery, tmp_path, "odd_shown", 400)
    hops.record()
    ((_, message, kind),) = hops.resumed().noted("failure")
    assert kind == "ResumeError" and "calls was 401" in message
    shutil.rmtree(tmp_path / "resume400")
    assert hops.repeated(hops.resumed(failures=1)) == 400


def test_a_run_hops_again_after_its_code_has_changed(nursery: Nursery, tmp_path: Path) -> None:
    hops = Hops(nursery, tmp_path, "odd_edited", 700)
    hops.record(400)
    assert hops.repeated(hops.resumed(400, keep=[700])) == 400
    assert hops.repeated(hops.resumed(700)) == 32 + 700 - 512
