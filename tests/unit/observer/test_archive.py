"""The history beside the checkpoints: several writers, several jobs, damaged files and credentials."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from lmres.cli.main import main
from lmres.errors import ConfigError
from lmres.observer.archive import JobFile, read_history
from lmres.observer.live_run import RecordedRun
from lmres.rendezvous.protocol.plan import CodeVersion
from tests.support.messages import mentions
from tests.unit.observer.kit import job_record

RELEASED = Path(__file__).parent / "history-0.11.json"


def write(directory, record, started=100.0):
    JobFile(str(directory), record.run_id, started=started, token=record.token).write(record)


def files(directory):
    return sorted(directory.glob("*/.history/*"))


def test_jobs_are_numbered_and_their_charts_are_joined(tmp_path):
    write(tmp_path, job_record("second", failures=1, first_step=8, start_s=500.0), started=500.0)
    write(tmp_path, job_record("first", failures=2))
    run = RecordedRun(str(tmp_path), None)
    status = run.view.status
    assert [each.name for each in run.incidents] == [each.name for each in status.history.interruptions]
    assert [each.name for each in run.incidents] == ["1:2", "1:3", "1:4", "2"]
    assert status.history.points[0] == (100.0, 0) and status.history.points[-1][0] > 500
    assert [[point.step for point in each] for each in (status.losses.points, status.losses.abandoned)] == [
        [1, 9, 18],
        [10],
    ]
    assert (run.view.state, run.view.health) == ("unknown", "warning") and "no end" in status.reason
    assert job_record().recorded_status.risks is None and job_record().status.risks is not None


def test_another_writer_keeps_the_incidents_that_the_store_has_deleted(tmp_path):
    write(tmp_path, job_record(failures=3))
    later = job_record(failures=4)
    write(tmp_path, replace(later, incidents=later.incidents[2:], removed=2))
    (job,) = read_history(str(tmp_path), "demo").jobs
    assert ([each.id for each in job.incidents], job.removed, len(files(tmp_path))) == ([2, 3, 4, 5], 0, 1)


def test_a_write_that_was_cut_off_hides_nothing_and_damage_is_named(tmp_path):
    write(tmp_path, job_record("first", failures=1))
    (path,) = files(tmp_path)
    path.with_name(path.name.replace("1.json", "2.json")).write_bytes(path.read_bytes()[:500])
    path.with_name("0000000200000-damaged-00000001.json").write_text("[")
    path.with_name("0000000300000-newer-00000001.json").write_text('{"format": 99}')
    history = read_history(str(tmp_path), None)
    assert [len(job.incidents) for job in history.jobs] == [1]
    assert ["damaged" in history.unreadable[0].key, "newer version" in history.unreadable[1].problem] == [True, True]


@pytest.mark.parametrize("value", [b"[" * 200_000, b'{"a":' * 200_000, b'"\xff"'], ids=["lists", "objects", "bytes"])
def test_a_file_that_the_parser_gives_up_on_is_named(tmp_path, value):
    write(tmp_path, job_record("first", failures=1))
    (path,) = files(tmp_path)
    path.with_name("0000000200000-odd-00000001.json").write_bytes(b'{"format": 1, "run_id": ' + value + b"}")
    history = read_history(str(tmp_path), None)
    assert len(history.jobs) == 1 and "odd" in history.unreadable[0].key


def test_no_credential_is_stored_and_the_files_are_private(tmp_path):
    record = job_record(failures=1)
    plan = replace(record.status.plan, code=CodeVersion(number=2, arguments=("--key", "planted-1234")))
    status = replace(record.status, plan=plan, stop_requested="see https://me:planted-1234@wiki/x")
    write(
        tmp_path, replace(record, status=status, incidents=(replace(record.incidents[0], cause="token=planted-1234"),))
    )
    (path,) = files(tmp_path)
    assert b"planted" not in path.read_bytes() and path.stat().st_mode & 0o077 == 0


def test_a_run_is_selected_by_its_id_or_its_folder(tmp_path):
    with pytest.raises(ConfigError, match="has no history of a run"):
        read_history(str(tmp_path), None)
    with pytest.raises(ConfigError, match="cannot be read"):
        read_history(str(tmp_path / "missing"), None)
    for run_id in ("lr1", "lr1.0"):
        write(tmp_path, replace(job_record(run_id.replace(".", "")), run_id=run_id))
    for run_id, problem in ((None, "several runs: 'lr1', 'lr1.0'"), ("lr2", "no history of the run 'lr2'")):
        with pytest.raises(ConfigError, match=problem):
            read_history(str(tmp_path), run_id)
    assert [job.run_id for job in read_history(str(tmp_path), "lr1").jobs] == ["lr1"]
    (folder,) = tmp_path.glob("lr1-0-*")
    assert [job.run_id for job in read_history(str(folder), None).jobs] == ["lr1.0"]


def test_the_record_of_a_released_version_opens(tmp_path, capsys):
    (tmp_path / ".history").mkdir()
    (tmp_path / ".history" / "0000000100000-first-00000001.json").write_bytes(RELEASED.read_bytes())
    assert main(["incidents", "--checkpoints", str(tmp_path), "--json"]) == 0
    assert [each["failure_class"] for each in json.loads(capsys.readouterr().out)["incidents"]] == ["process_crash"]
    assert main(["status", "--checkpoints", str(tmp_path)]) == 0
    assert mentions(capsys.readouterr().out, "demo", "unknown", "recorded no end")
