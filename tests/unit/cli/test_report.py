"""What enters the archive of ``lmres report``, and which run it is about."""

import io
import json
import tarfile
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.cli.report import archive as archives
from lmres.cli.report import command
from lmres.cli.report.archive import Archive
from lmres.observer.archive import JobFile
from lmres.system import credentials
from lmres.system.credential_marks import CredentialMarks, write_marks
from tests.unit.observer.kit import job_record

TOKEN = 'PLANTED"é-0123456789'


@pytest.fixture(autouse=True)
def separate_host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credentials, "_remembered", deque(maxlen=16))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(command, "local_runs", list)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.chdir(tmp_path)


def contents(file: io.BytesIO) -> dict[str, str]:
    with tarfile.open(fileobj=file) as tar:
        return {entry.name.partition("/")[2]: tar.extractfile(entry).read().decode() for entry in tar}


def written(folder: Path, add: Callable[[Archive], None]) -> str:
    """Return the only file of an archive that is written by a process without the job's token."""
    with pytest.MonkeyPatch.context() as job:
        job.setenv("DATA_TOKEN", TOKEN)
        write_marks(folder)
    assert all(b"PLANTED" not in path.read_bytes() for path in folder.glob("credential-marks-*"))
    file = io.BytesIO()
    archive = Archive(file, "report", CredentialMarks([folder]))
    add(archive)
    archive.close()
    (text,) = contents(io.BytesIO(file.getvalue())).values()
    return text


def test_a_long_log_keeps_its_ends_and_no_part_of_a_token(tmp_path: Path) -> None:
    (tmp_path / "log").write_bytes(b"first \xff\n" + f"x{TOKEN}".encode() * 20_000 + b"last")
    text = written(tmp_path, lambda archive: archive.add_log("log", "", tmp_path / "log"))
    assert text.startswith("first \\udcff\nx[redacted]") and text.endswith("[redacted]last") and "omitted" in text
    assert "PLA" not in text and "789" not in text and len(text) < 300_000


def test_json_stays_valid_and_loses_a_token_that_it_would_escape(tmp_path: Path) -> None:
    value = {"lines": [f"with {TOKEN}", 'see "https://host/?a=b"'], TOKEN: 1}
    text = written(tmp_path, lambda archive: archive.add_json("value", "", value))
    assert json.loads(text) == {"lines": ["with [redacted]", 'see "https://host/?[redacted]"'], "[redacted]": 1}


def test_frequent_events_do_not_displace_rare_ones(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archives, "FIRST_EVENTS", 2)
    monkeypatch.setattr(archives, "LAST_EVENTS", 3)
    lines = [json.dumps({"event": "rare" if n == 50 else "frequent", "n": n}).encode() for n in range(100)]
    text = written(tmp_path, lambda archive: archive.add_events("events", "", [*lines, b'{"event": "cut']))
    assert [json.loads(line)["n"] for line in text.splitlines()] == [0, 1, 50, 97, 98, 99]


def test_bad_requests_are_refused_before_anything_is_written(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    assert main(["report"]) == 69
    assert "--events" in capsys.readouterr().err
    for option in ("--events", "--log"):
        assert main(["report", option, "absent"]) == 64
        assert "absent" in capsys.readouterr().err
    assert not list(tmp_path.iterdir())


def test_a_copied_event_file_suffices_and_the_missing_parts_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    monkeypatch.setattr(command, "_LMRES", (str(tmp_path / "broken"),))
    event = {"event": "agent_left", "time": 1.0, "run_id": "mine", "node_id": "../a", "generation": 1}
    (tmp_path / "copy.jsonl").write_text(json.dumps(event) + "\n")
    (tmp_path / "unrelated.log").write_text("private")
    assert main(["report", "--events", "copy.jsonl", "--rdzv-id", "other"]) == 69
    assert "mine" in capsys.readouterr().err
    assert main(["report", "--events", "copy.jsonl", "--to", "absent/report.tar.gz"]) == 64

    assert main(["report", "--events", "copy.jsonl", "--to", "report.tar.gz"]) == 0
    files = contents(io.BytesIO((tmp_path / "report.tar.gz").read_bytes()))
    assert sorted(files) == ["README.txt", "nodes/1-.._a/events.jsonl", "pauses.txt", "versions.txt"]
    for part in ("live status", "incidents", "launch", "workers' output", "doctor's results"):
        assert f"missing: the {part}" in files["README.txt"]


@pytest.mark.parametrize("name", ["public", "link"])
def test_a_report_that_replaces_a_public_file_is_private(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(command, "_LMRES", (str(tmp_path / "broken"),))
    event = {"event": "agent_left", "time": 1.0, "run_id": "mine", "node_id": "a", "generation": 1}
    (tmp_path / "copy.jsonl").write_text(json.dumps(event) + "\n")
    public = tmp_path / "public"
    public.write_text("old")
    public.chmod(0o666)
    (tmp_path / "link").symlink_to(public)
    with public.open("rb") as opened_earlier:
        assert main(["report", "--events", "copy.jsonl", "--to", name]) == 0
        assert opened_earlier.read() == b"old"
    assert public.stat().st_mode & 0o777 == 0o600 and "README.txt" in contents(io.BytesIO(public.read_bytes()))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["copy.jsonl", "link", "public"]


@pytest.mark.slow
def test_the_history_beside_the_checkpoints_suffices(tmp_path: Path) -> None:
    record = job_record(failures=1)
    record = replace(record, incidents=(replace(record.incidents[0], cause="bad name \udcff.jpg"),))
    JobFile(str(tmp_path / "files"), record.run_id, started=100.0, token=record.token).write(record)
    assert main(["report", "--checkpoints", "files", "--to", "report.tar.gz"]) == 0
    files = contents(io.BytesIO((tmp_path / "report.tar.gz").read_bytes()))
    assert "bad name \\udcff.jpg" in files["incidents.txt"] and json.loads(files["status.json"])["nodes"]
    assert "missing: the agents' launches" in files["README.txt"]
