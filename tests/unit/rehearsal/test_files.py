"""The comparison of files names each planted difference, and accepts noise and what a restart must do."""

import argparse
import contextlib
import gzip
import os
import pickle
import shutil
import sqlite3
import zipfile

import numpy as np
import pytest
import torch

from lmres.rehearsal.contents import read_content
from lmres.rehearsal.files import FAILURES, compare_files
from lmres.rehearsal.workspace import Workspace


def execute(out, statement):
    with contextlib.closing(sqlite3.connect(out / "metrics.db")) as database, database:
        database.execute(statement)


def relink(out, target):
    (out / "best.pt").unlink()
    (out / "best.pt").symlink_to(target)


def checkpoint(weight=1.0, rate=0.1):
    return {"model": {"weight": torch.full((2, 3), weight)}, "args": argparse.Namespace(rate=rate), "seen": {"a", "b"}}


def outputs(out):
    out.mkdir()
    torch.save(checkpoint(), out / "model.pt")
    (out / "best.pt").symlink_to("model.pt")
    (out / "last.pkl").write_bytes(pickle.dumps(checkpoint()))
    np.save(out / "last.npy", checkpoint())
    np.savez_compressed(out / "arrays.npz", mean=np.ones(3))
    (out / "eval.json").write_text('{"score": 0.5}')
    (out / "train.log").write_text("step 1\nstep 2\nstep 3\n")
    (out / "scores.log.gz").write_bytes(gzip.compress(b"a\nb\n"))
    execute(out, "create table steps (id integer primary key, step integer)")
    execute(out, "insert into steps (step) values (1), (2)")
    return out


def read(folder):
    return {path.name: read_content(path) for path in folder.iterdir()}


def failures(references, found, from_restarts=()):
    return [str(each) for each in compare_files(references, found, from_restarts) if each.kind in FAILURES]


PLANTED = {
    "model.pt: `model.weight` is a tensor [2, 3]": lambda out: torch.save(checkpoint(1 + 1e-7), out / "model.pt"),
    "model.pt: `args.rate` is 0.2, and was 0.1": lambda out: torch.save(checkpoint(rate=0.2), out / "model.pt"),
    "model.pt: `model.weight` is absent": lambda out: (out / "model.pt").write_bytes(b"PK\3\4\0"),
    "last.pkl: `model.weight`": lambda out: (out / "last.pkl").write_bytes(pickle.dumps(checkpoint(0.0))),
    "last.npy: it is": lambda out: np.save(out / "last.npy", checkpoint(0.0)),
    "arrays.npz: `mean.npy`": lambda out: np.savez_compressed(out / "arrays.npz", mean=np.zeros(3)),
    "eval.json: it is missing": lambda out: (out / "eval.json").unlink(),
    "eval.json: it has '{\"score\": 0.6}' for": lambda out: (out / "eval.json").write_text('{"score": 0.6}'),
    ".more: a run without faults": lambda out: (out / ".more").touch(),
    "best.pt: it is a link to initial.pt": lambda out: relink(out, "initial.pt"),
    "train.log: it lacks 1 line, first 'step 1'": lambda out: (out / "train.log").write_text("step 2\nstep 3\n"),
    "train.log: it has the additional": lambda out: (out / "train.log").write_text("step 1\nstep 2\nstep 9\nstep 3\n"),
    "train.log: its lines are in another": lambda out: (out / "train.log").write_text("step 1\nstep 3\nstep 2\n"),
    "scores.log.gz: it lacks": lambda out: (out / "scores.log.gz").write_bytes(gzip.compress(b"b\n")),
    "metrics.db: it lacks 1 line, first 'steps: step 1'": lambda out: execute(out, "delete from steps where step = 1"),
}


@pytest.mark.parametrize("expected", PLANTED)
def test_a_planted_difference_is_named(tmp_path, expected):
    PLANTED[expected](outputs(tmp_path / "work"))
    (found,) = failures([read(outputs(tmp_path / "clean"))], read(tmp_path / "work"))
    assert found.startswith(expected)


def test_equal_values_in_other_bytes_and_repeated_steps_are_no_difference(tmp_path):
    out = outputs(tmp_path / "work")
    view = torch.ones(5, 4)[1:4, 2:].t()
    torch.save(dict(reversed((checkpoint() | {"model": {"weight": view}}).items())), out / "model.pt")
    (out / "train.log").write_text("step 1\nstep 2\nloading the checkpoint of step 1\nstep 2\nstep 3\n")
    execute(out, "delete from steps where step = 2")
    execute(out, "insert into steps (step) values (1), (2)")
    assert failures([read(outputs(tmp_path / "clean"))], read(out)) == []


def test_a_librarys_object_that_a_restore_pickles_otherwise_is_no_difference(tmp_path):
    masked = np.ma.masked_array([1.0, 2.0], mask=[False, True])
    files = []
    for value, mean in ((masked, 0.5), (pickle.loads(pickle.dumps(masked)), 0.5), (masked, 0.6)):
        (tmp_path / "a.pkl").write_bytes(pickle.dumps({"masked": value, "mean": np.full(2, mean)}))
        files.append(read(tmp_path))
    assert failures(files[:1], files[1]) == [] and "`mean`" in failures(files[:1], files[2])[0]


def test_a_librarys_object_with_another_pickle_is_named(tmp_path):
    files = []
    for value in (1.0, 1.0, 2.0):
        masked = np.ma.masked_array([value, 2.0], mask=[False, True])
        (tmp_path / "a.pkl").write_bytes(pickle.dumps({"masked": masked, "nested": pickle.dumps({"masked": masked})}))
        files.append(read(tmp_path))
    assert compare_files(files[:1], files[1]) == []
    assert [(each.kind, each.detail) for each in compare_files(files[:1], files[2])] == [
        ("opaque", "`masked`, `nested.masked`")
    ]


def test_a_pickle_runs_nothing(tmp_path):
    class Harmful:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    cycle = [Harmful()]
    cycle.append(cycle)
    (tmp_path / "a.pkl").write_bytes(pickle.dumps({"call": cycle, "nested": pickle.dumps(Harmful())}))
    assert read_content(tmp_path / "a.pkl")["nested"].startswith("a mkdir") and not (tmp_path / "made").exists()


def test_every_archive_in_a_file_counts(tmp_path):
    for name, first in (("a", "1"), ("b", "2")):
        for text in (first, "the same"):
            with zipfile.ZipFile(tmp_path / "part", "w") as archive:
                archive.writestr(zipfile.ZipInfo("member"), text)
            with (tmp_path / name).open("ab") as file:
                file.write((tmp_path / "part").read_bytes())
    assert read_content(tmp_path / "a") != read_content(tmp_path / "b")


def log(clock, *losses):
    return [f"2027-01-09 10:{clock}:0{step},{clock} step {step} loss:{loss}" for step, loss in enumerate(losses)]


def test_times_in_lines_and_names_are_noise_and_the_rest_is_compared():
    references = [
        {f"runs/10-{clock}/train.log": log(clock, 0.5, 0.4), f"runs/10-{clock}/last.pt": {"time": clock, "w": "1"}}
        for clock in ("11", "33")
    ]
    found = {
        "runs/10-22/train.log": log("22", 0.5),
        "runs/10-22/epoch-0.pt": {"w": "0"},
        "runs/10-23/train.log": log("23", 0.5, 0.4)[1:],
        "runs/10-23/last.pt": {"time": "23", "w": "1"},
    }
    assert failures(references, found) == []
    assert {each.name for each in compare_files(references, found) if each.kind == "noisy"} == {
        "runs/*/train.log",
        "runs/*/last.pt",
    }
    (wrong_line,) = failures(references, found | {"runs/10-23/train.log": log("23", 0.5, 0.3)[1:]})
    assert "loss:0.3' for" in wrong_line
    (wrong_item,) = failures(references, found | {"runs/10-23/last.pt": {"time": "23", "w": "2"}})
    assert wrong_item == "runs/*/last.pt: `w` is 2, and was 1"


def test_a_numbered_folder_of_a_later_setup_takes_the_place_of_the_first():
    reference = {"logs/version_0/step=9.ckpt": {"w": "9"}, "logs/version_0/last.ckpt": {"w": "9"}}
    found = {
        "logs/version_0/step=3.ckpt": {"w": "3"},
        "logs/version_0/last.ckpt": {"w": "3"},
        "logs/version_1/step=9.ckpt": {"w": "9"},
        "logs/version_1/last.ckpt": {"w": "9"},
    }
    assert failures([reference], found) == []
    assert failures([reference], found | {"logs/version_1/last.ckpt": {"w": "8"}})


def test_a_checkpoint_that_a_signal_caused_is_no_difference_but_one_that_was_not_rotated_is():
    reference = {"step-20.pt": {"w": "20"}}
    assert failures([reference], reference | {"step-23.pt": {"w": "23"}}, from_restarts=["step-23.pt"]) == []
    assert failures([reference], {"step-10.pt": {"w": "10"}} | reference) == [
        "step-10.pt: a run without faults does not leave it"
    ]


def test_the_database_of_a_killed_process_keeps_its_age(tmp_path):
    workspace = Workspace(tmp_path / "logs", tmp_path / "tmp")
    workspace.folder.mkdir()
    workspace.reset()
    out = workspace.folder / "folder"
    with contextlib.closing(sqlite3.connect(tmp_path / "steps.db", isolation_level=None)) as database:
        database.executescript("pragma journal_mode=wal; create table steps (step); insert into steps values (1)")
        for name in ("steps.db", "steps.db-wal"):
            os.utime(shutil.copy(tmp_path / name, out), (1, 1))
    (out / "later.txt").touch()
    os.utime(out / "later.txt", (2, 2))
    found = [(output.modified_s, output.content) for output in workspace.outputs([]).values()]
    assert found[0] == (1, ["steps: step 1"]) and len(found) == 2
