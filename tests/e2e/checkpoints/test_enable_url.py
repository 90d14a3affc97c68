"""``lmres.enable`` with a real S3 server that is slow, fails or refuses."""

from collections.abc import Iterator

import pytest

from lmres.enabled import files, waits
from lmres.errors import ConfigError
from lmres.gemini.files.bucket import client
from lmres.gemini.files.layout import run_folder
from lmres.gemini.files.storage import open_storage
from tests.support.messages import mentions
from tests.support.s3_proxy import Gate, gate_before
from tests.support.s3_server import (
    S3Server,
    fixture_server,  # noqa: F401
    logged_in,
)
from tests.unit.autoresume.enable_kit import (
    Program,
    again,
    fixture_new_process,  # noqa: F401
    saved,
)


@pytest.fixture
def gate(server: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[Gate]:
    monkeypatch.setattr(client, "MAX_ATTEMPTS", 1)
    monkeypatch.setattr(waits, "_WARN_AFTER_S", 120.0)  # on a busy machine the first request takes seconds
    monkeypatch.setattr(files, "SLOW_WRITE_BASE_S", 120.0)
    with gate_before(server) as opened:
        yield opened


@pytest.fixture
def url(server: S3Server, gate: Gate) -> str:
    return server.directory()


def train(program: Program, last: int) -> None:
    """Train, and wait for the files of each step."""
    for step in range(program.session.step + 1, last + 1):
        program.train(step)
        program.session._follower._tracing.stop()  # this loop is not the program's
        program.session._files.wait()


def test_the_program_continues_where_it_was(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    program = Program(url)
    program.train(4)
    state = program.state()
    assert capsys.readouterr().err == ""
    assert again(url).state() == state and saved(url) == [4, 3]


def test_a_store_that_does_not_answer_holds_up_no_step(
    url: str, gate: Gate, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    program = Program(url)
    train(program, 1)
    monkeypatch.setattr(files, "SLOW_WRITE_BASE_S", 0.0)
    program.session._files.write_s = 0.0
    gate.hold("^PUT")
    for _ in range(1):  # the end of the outermost loop would wait for the store, to save the last step
        program.train(20)
        assert program.session._files.is_writing and saved(url) == [1]
        assert capsys.readouterr().err.count("too slow") == 1
        gate.release()
        program.session._files.wait()
        assert saved(url) == [2, 1]
        monkeypatch.setattr(files, "SLOW_WRITE_BASE_S", 120.0)
        program.train(21)
    program.session._files.wait()
    assert saved(url) == [21, 2]


def test_a_slow_store_gets_the_same_steps_from_all_ranks(url: str) -> None:
    program = Program(url)
    train(program, 1)
    program.session._files.write_s = 1e6
    train(program, 5)
    program.session._files.wait()  # the end of the loop saves the last step
    assert saved(url) == [5, 1]


def test_a_failure_is_said_once_and_removes_no_step(url: str, gate: Gate, capsys: pytest.CaptureFixture[str]) -> None:
    program = Program(url)
    train(program, 2)
    gate.busy = r"^PUT .*\.json"
    train(program, 5)
    (line,) = capsys.readouterr().err.splitlines()
    assert mentions(line, "failed to save a checkpoint", "s3://bucket is throttling requests", "503") and saved(
        url
    ) == [2, 1]
    gate.busy = None
    train(program, 6)
    assert mentions(capsys.readouterr().err, "checkpointing works again", "step 6") and saved(url) == [6, 2]


def test_a_step_that_is_saved_again_after_its_epoch_is_never_half_new(url: str, gate: Gate) -> None:
    program = Program(url)
    train(program, 1)
    for _ in range(1):
        program.train(2)
        program.session._files.wait()
        program.schedule.step()
        gate.busy = r"^PUT .*\.json"
    train(program, 3)
    assert saved(url) == [1]


def test_a_store_that_takes_no_file_gives_its_state(url: str, gate: Gate, capsys: pytest.CaptureFixture[str]) -> None:
    train(Program(url), 2)
    gate.busy = "^PUT"
    program = again(url)
    train(program, 4)
    assert program.session.resume_step == 2 and capsys.readouterr().err.count("failed to save a checkpoint") == 1


def test_a_store_that_cannot_be_read_is_not_taken_for_empty(
    url: str, gate: Gate, server: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    with logged_in({**server.environment, "AWS_SECRET_ACCESS_KEY": "a-wrong-secret"}):
        with pytest.raises(ConfigError, match=r"denied access.*AWS_ACCESS_KEY_ID") as caught:
            Program(url)
        assert "a-wrong-secret" not in str(caught.value)
    with pytest.raises(ConfigError, match="s3://typo does not exist"):
        Program("s3://typo/run")
    gate.busy = ""
    monkeypatch.setattr(waits, "STORAGE_TIMEOUT_S", 1.0)
    with pytest.raises(ConfigError, match=r"is throttling requests|no response within|did not respond"):
        Program(url)


def test_no_step_is_removed_after_another_program_has_started(url: str, capsys: pytest.CaptureFixture[str]) -> None:
    program, run = Program(url), run_folder(url, files.RUN_ID)
    train(program, 2)
    open_storage(run).put(run / files.LOCK_NAME, b"another mark")
    train(program, 4)
    assert saved(url) == [4, 3, 2, 1] and capsys.readouterr().err.count("own directory") == 1
