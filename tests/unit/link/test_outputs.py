"""Stashed outputs come back after a setup, and what others change meanwhile is left alone."""

import contextlib
import errno
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from lmres.outputs.record import OutputRecord

from lmres.outputs import record, search, split_logs, stash
from lmres.outputs.put_back import RESCUE_DIR, Outcome, Restorer, Rules

BEGAN_S = 1_000_000
ALONE = Rules()


@pytest.fixture(autouse=True)
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")


def sh(command: str) -> None:
    subprocess.run(command, shell=True, check=True, timeout=30)


def files() -> dict[str, str]:
    return {str(path): path.read_text(errors="replace") for path in Path().rglob("*") if path.is_file()}


def make_record(names: str, setup_files: str = "") -> OutputRecord:
    return OutputRecord(
        began_s=BEGAN_S,
        loop_began_s=BEGAN_S,
        working_dirs=(str(Path.cwd()),),
        paths=record.find_paths([names], str(Path.cwd()), BEGAN_S),
        setup_files={str(Path.cwd() / name): 0 for name in setup_files.split()},
    )


@contextlib.contextmanager
def restart(names: str = "out", setup_files: str = "", rules: Rules = ALONE) -> Iterator[Outcome]:
    """Run a block as a repeated setup. The loop has changed the ``setup_files`` since the first one."""
    known = make_record(names, setup_files)
    outcome = Outcome()
    stashes = stash.keep("run", known)
    yield outcome
    for each in stashes:
        restorer = Restorer(each, known, rules, outcome)
        restorer.restore_open_files("1")
        restorer.restore_all("1")
        each.release()
    stash.remove_released("run", known)
    assert not list(Path("..").rglob(".lmres*"))


@pytest.mark.parametrize(
    "setup",
    ["rm -rf out", "rm -rf ./*", "rm out/a/*.pt", ": > out/log", "mv out old; rm -r old", "rm out/log; echo > out/log"],
)
def test_the_files_come_back_with_their_times(setup: str) -> None:
    sh("mkdir -p out/a; echo 1 > out/a/1.pt; echo lines > out/log; echo 2 > best.pt; touch out/a/done")
    before = files()
    times = {name: Path(name).stat().st_mtime_ns for name in before}
    with restart(setup_files="out/log") as outcome:
        sh(setup)
    assert files() == before and outcome.restored and not outcome.problems
    assert {name: Path(name).stat().st_mtime_ns for name in before} == times


def test_the_user_and_another_job_keep_their_changes() -> None:
    sh("mkdir -p runs/mine runs/other")
    sh("echo 1 | tee notes job.log runs/mine/1.pt runs/other/log runs/other/1.pt runs/other/last")
    with restart("runs runs/mine", setup_files="job.log"):
        sh("rm -r runs/mine runs/other/1.pt runs/other/last; echo 2 | tee notes runs/other/last; echo 2 >> job.log")
    assert files() == {
        "notes": "2\n",
        "job.log": "1\n2\n",
        "runs/mine/1.pt": "1\n",
        "runs/other/log": "1\n",
        "runs/other/last": "2\n",
    }


def test_a_folder_that_the_program_never_names_comes_back_if_it_was_cleared() -> None:
    sh("mkdir -p evals/a; echo 1 > evals/a/score")
    with restart(""):
        sh("rm -r evals")
    assert files() == {"evals/a/score": "1\n"}


@pytest.mark.parametrize(("change", "names"), [("rm out/1.pt", {"out/log"}), ("rm -r out", {"out/log", "out/1.pt"})])
def test_a_replica_undoes_no_rotation_of_the_others(change: str, names: set[str]) -> None:
    sh("mkdir out; echo 1 | tee out/log out/1.pt")
    with restart(rules=Rules(has_live_writers=True)):
        sh(change)
    assert files().keys() == names


@pytest.mark.parametrize("is_new_job", [False, True])
def test_a_flag_that_has_stopped_the_earlier_job_stays_deleted(is_new_job: bool) -> None:
    sh("mkdir out; echo 1 > out/1.pt; echo now > out/STOP")
    with restart(rules=Rules(is_new_job=is_new_job)):
        sh("rm out/STOP")
    assert Path("out/STOP").exists() != is_new_job


def test_a_small_file_from_before_the_snapshot_is_no_flag() -> None:
    sh("mkdir out; echo 1 > out/score")
    with restart(rules=Rules(is_new_job=True, snapshot_s=time.time() + 1)):
        sh("rm -r out; mkdir out")
    assert files() == {"out/score": "1\n"}


def test_a_standby_gets_back_a_log_that_it_did_not_know_the_wrapper_truncates() -> None:
    sh("mkdir out; echo lines > out/log; for i in $(seq 20); do echo > out/$i; done")
    stashes = stash.keep("run", make_record(""))
    sh(": > out/log")
    for each in stashes:
        Restorer(each, make_record("out", setup_files="out/log"), ALONE, Outcome()).restore_all("1")
    assert files()["out/log"] == "lines\n"


def test_without_hard_links_the_files_are_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    sh("mkdir out; echo 1 > out/1.pt")
    with restart():
        sh("rm -r out")
    assert files() == {"out/1.pt": "1\n"}


def test_a_large_file_is_linked_and_not_copied() -> None:
    sh("mkdir out; truncate -s 10G out/buffer")
    inode = Path("out/buffer").stat().st_ino
    with restart(setup_files="out/buffer"):
        sh("rm -r out; mkdir out; touch out/buffer")
    assert (Path("out/buffer").stat().st_ino, Path("out/buffer").stat().st_size) == (inode, 10 << 30)


def test_a_file_whose_place_is_taken_outlasts_the_stash() -> None:
    sh("mkdir -p out/a; echo 1 > out/a/1.pt")
    with restart() as outcome:
        sh("rm -r out/a; touch out/a")
    (rescued,) = Path("..", RESCUE_DIR).rglob("1.pt")
    assert rescued.read_text() == "1\n" and str(rescued.resolve()) in outcome.problems[-1]


def test_an_open_log_continues_after_its_earlier_lines() -> None:
    sh("mkdir out; printf 'header\\n1\\n' > out/log")
    with contextlib.ExitStack() as stack:
        with restart(setup_files="out/log"):
            log = stack.enter_context(open("out/log", "w"))
            log.write("header\n")
        log.write("2\n")
    assert files() == {"out/log": "header\n1\n2\n"}


def test_a_log_that_another_process_writes_anew_is_joined_once_that_has_ended() -> None:
    sh("mkdir out; echo 1 > out/log")
    logs = [str(Path("out/log").resolve())]
    for line in (b"2\n", b"3\n"):
        with restart(setup_files="out/log"), open("out/log", "w") as log:
            writer = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log)
        split_logs.join(logs)
        writer.communicate(line, timeout=30)
    split_logs.join(logs)
    assert files() == {"out/log": "1\n2\n3\n"}


@pytest.mark.parametrize("names", ["out", "out out.old"])
@pytest.mark.parametrize(
    "backup", ["rm -rf out.old; mv out out.old", "mv out out.old", "mv out.old out.older; mv out out.old", "mv out new"]
)
def test_a_setup_that_moves_its_folder_aside_again_leaves_the_first_backup(backup: str, names: str) -> None:
    sh("mkdir -p out/a; echo earlier | tee out/log out/a/result; find out -exec touch -d @5 {} +; mv out out.old")
    sh("mkdir -p out/b; echo loop | tee out/log out/b/1.pt; ln -s b/1.pt out/best")
    before = files(), set(Path().rglob("*"))
    for _ in range(2):
        with restart(names, setup_files="out/log"):
            sh(f"{backup}; mkdir out; echo setup > out/log")
        assert (files(), set(Path().rglob("*"))) == before


@pytest.mark.parametrize("journal", ["delete", "wal"])
@pytest.mark.parametrize("setup", ["delete the file", "delete the rows", "add a row"])
def test_a_database_that_is_open_again_has_its_rows(journal: str, setup: str) -> None:
    script = f"""
import os, sqlite3
database = sqlite3.connect("out/db")
database.executescript("pragma journal_mode = {journal}; create table t (x); insert into t values (1), (2)")
database.execute("insert into t values ('lost')")
os._exit(0)"""
    Path("out").mkdir()
    subprocess.run([sys.executable, "-c", script], check=True, timeout=30)
    with restart(setup_files="out/db") as outcome:
        if setup == "delete the file":
            sh("rm out/*")
        database = sqlite3.connect("out/db")
        database.executescript(f"pragma journal_mode = {journal}; create table if not exists t (x)")
        if setup == "delete the rows":
            database.executescript("delete from t")
        database.execute("insert into t values (3)")
    database.execute("insert into t values (4)")
    database.commit()
    rows = [x for (x,) in database.execute("select x from t")]
    database.close()
    assert rows == ([1, 2, 3, 4] if setup == "add a row" else [1, 2, 4]) and not outcome.problems


def test_a_search_for_the_programs_own_files_enters_no_other_folder() -> None:
    sh("mkdir -p out/deep venv/lib runs/mine/deep runs/other")
    sh("touch log out/deep/a runs/mine/deep/a venv/lib/a runs/other/a")
    found = search.written_since(make_record("out runs runs/mine"), BEGAN_S, enters_shared=False)
    names = sorted(os.path.relpath(path) for path, _ in found if Path(path).is_file())
    assert names == ["log", "out/deep/a", "runs/mine/deep/a"]


def test_a_search_is_repeated_only_for_a_record_that_may_find_more() -> None:
    sh("mkdir out logs")
    searched = make_record("out")
    assert searched.covers(make_record(""))
    for change in ({"paths": make_record("logs").paths}, {"began_s": 1}, {"loop_began_s": 1}, {"launched_s": 1}):
        assert not searched.covers(replace(searched, **change)), change


def test_a_dataset_is_neither_linked_nor_read_through(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "BUDGET_ENTRIES", 20)
    sh("mkdir -p out/deep; for i in $(seq 50); do mkdir -p data/$i; touch data/$i/x out/deep/$i; done")
    sh("find data -exec touch -d @5 {} +")
    listed = []
    scandir = os.scandir
    known = make_record("out data")
    monkeypatch.setattr(os, "scandir", lambda path: listed.append(path) or scandir(path))
    found = [os.path.relpath(path) for path, _ in search.written_since(known, BEGAN_S)]
    assert len(found) == 53 and not any(name.startswith("data") for name in found)
    assert len(listed) < 10
