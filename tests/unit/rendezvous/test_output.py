"""What a worker printed last, as an incident shows it."""

from pathlib import Path

from lmres.rendezvous.workers.output import MAX_LINES, last_lines, last_progress


def test_rank_0_shows_its_progress_and_not_its_traceback(tmp_path: Path) -> None:
    out, err = tmp_path / "stdout.log", tmp_path / "stderr.log"
    out.write_text("".join(f"step {n} loss 2.5\n" for n in range(100)))
    err.write_text("\x1b[32m10%\x1b[0m\r20%\r\n\n\x07[rank0]: Traceback (most recent call last):\n  closed\n")
    shown = last_progress((err, out), has_traceback=True)
    assert shown[:2] == ("10%", "20%") and shown[-1] == "step 99 loss 2.5" and len(shown) == 2 + MAX_LINES // 2
    assert "  closed" in last_progress((err, out), has_traceback=False)
    assert last_lines((err, out))[-1] == "  closed"
    assert "cannot be read" in last_progress((tmp_path / "none",), has_traceback=False)[0]
    assert last_progress((), has_traceback=False) == ()
