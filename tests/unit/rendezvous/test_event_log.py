"""The file with an agent's events does not fill the disk."""

from pathlib import Path

import pytest

from lmres.observer.event_files import read_events
from lmres.rendezvous.agent import event_log


def test_a_full_file_is_kept_beside_the_new_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_log, "MAX_BYTES", 1000)
    log = event_log.EventLog(tmp_path / "events.jsonl", run_id="run", node_id="a")
    for number in range(12):
        log.emit("run_finished", number, reason="x" * 100)
    log.close()
    found, problems = read_events([tmp_path])
    numbers = [event.generation for event in found]
    assert numbers == list(range(numbers[0], 12)) and 4 < len(numbers) < 12
    assert not problems
    assert sorted(file.name for file in tmp_path.iterdir()) == ["events.jsonl", "events.jsonl.1"]
    assert read_events([tmp_path / "events.jsonl"])[0] == found, "also if the file is named"
    assert read_events(sorted(tmp_path.iterdir()))[0] == found, "each part is read once"
