"""A retried setup gets the answers that the first setup got, and damages nothing that it finds."""

import os
import runpy
import subprocess
import sys
import uuid
from pathlib import Path
from types import SimpleNamespace

import pytest

from lmres.adapters.interpose import patches, table
from lmres.adapters.schema.notes import Notes
from lmres.autoresume.program.outputs import setup_paths
from lmres.autoresume.program.outputs.hidden_checkpoints import LoopCheckpoints
from lmres.autoresume.program.outputs.hider import hide
from lmres.autoresume.program.outputs.leftovers import Leftovers
from lmres.autoresume.program.outputs.setup_paths import SetupRecord, SetupRecorder
from lmres.system.linux import mtime_barrier


class Setup:
    """A program's setup, which runs first with a recorder and then with the leftovers hidden."""

    def __init__(self, folder):
        self._program = folder.parent / "train.py"
        self.record = None
        self.began_s = 0

    def first(self, source, journal=None, record=None):
        self._program.write_text(f"import _posixshmem, glob, os, pathlib, shutil, subprocess, sys\n{source}\n")
        engine = SimpleNamespace(notes=Notes())
        recorder = SetupRecorder(engine)
        recorder.start(record or SetupRecord(), journal)
        try:
            return runpy.run_path(str(self._program), run_name="train")
        finally:
            recorder.finish()
            self.record = SetupRecord(engine.notes.setup_record)

    def plain(self):
        return runpy.run_path(str(self._program), run_name="train")

    def again(self):
        hide(Leftovers(self.record, self.began_s))
        try:
            return self.plain()
        finally:
            patches.remove(table.HIDDEN_OUTPUTS)


@pytest.fixture
def setup(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return Setup(tmp_path / "work")


def save_checkpoint():
    Path("out/step10").mkdir(parents=True, exist_ok=True)
    Path("out/step10/model.pt").write_text("weights")


@pytest.mark.parametrize(
    "source",
    [
        "is_taken = os.path.exists('out')\nassert not is_taken",
        "assert not pathlib.Path('out').is_dir()",
        "assert not os.access('out', os.F_OK)",
        "os.makedirs('out')",
        "os.makedirs('out', exist_ok=True)\nfor name in os.listdir('out'): sys.exit(1)",
        "os.makedirs('out', exist_ok=True)\nassert not glob.glob('out/*/*.pt')",
        "os.makedirs('out', exist_ok=True)\nassert not any(pathlib.Path('out').iterdir())",
        "try:\n    open('out/step10/model.pt').close()\nexcept FileNotFoundError:\n    pass\nelse:\n    sys.exit(1)",
        "open('lock', mode='x').close()",
        "os.close(os.open('lock', os.O_CREAT | os.O_EXCL))",
        "pathlib.Path('lock').touch(exist_ok=False)",
        "os.symlink('out', 'latest')",
        "assert not os.path.isdir('out')\nos.mkdir('new')\nos.rename('new', 'out')",
    ],
)
def test_a_setup_that_fails_on_leftovers_passes_again(setup, source):
    setup.first(source)
    save_checkpoint()
    with pytest.raises((AssertionError, FileExistsError, SystemExit)):
        setup.plain()
    setup.again()
    assert Path("out/step10/model.pt").read_text() == "weights"


@pytest.mark.parametrize(
    "number", ["len(glob.glob('runs/exp*'))", "next(n for n in range(9) if not os.path.exists(f'runs/exp{n}'))"]
)
def test_a_setup_that_numbers_its_folders_does_not_go_back_to_the_first(setup, number):
    source = f"number = {number}\nos.makedirs(f'runs/exp{{number}}')"
    setup.first(source)
    assert setup.first(source, record=setup.record)["number"] == 1
    assert setup.again()["number"] == 2


def test_a_setup_without_its_checkpoints_can_create_the_link_to_the_best_one(setup):
    setup.first("if os.path.lexists('best.pt'): os.remove('best.pt')\nos.symlink('initial.pt', 'best.pt')")
    Path("best.pt").unlink()
    Path("best.pt").symlink_to("trained.pt")
    hide(LoopCheckpoints(lambda path: path.name == "best.pt"))
    try:
        setup.plain()
    finally:
        patches.remove(table.HIDDEN_OUTPUTS)
    assert Path("best.pt").readlink() == Path("trained.pt")


def test_hidden_checkpoints_are_missing_from_lookups_and_listings_but_can_be_opened(setup):
    save_checkpoint()
    Path("out/log.txt").touch()
    source = """
listed = os.listdir('out'), [entry.name for entry in os.scandir('out')]
found = os.path.exists('out/step10'), os.path.exists('out/step10/model.pt')
opened = pathlib.Path('out/step10/model.pt').read_text()
os.mkdir('out/step10')
created = os.path.isdir('out/step10')
"""
    hide(LoopCheckpoints(lambda path: "step10" in path.parts))
    try:
        seen = setup.first(source)
    finally:
        patches.remove(table.HIDDEN_OUTPUTS)
    assert seen["listed"] == (["log.txt"], ["log.txt"])
    assert (seen["found"], seen["opened"], seen["created"]) == ((False, False), "weights", True)


def test_the_setup_sees_what_it_has_made_again(setup):
    source = """
assert not os.path.exists('out')
os.mkdir('out')
assert not os.listdir('out')
pathlib.Path('out/settings.txt').write_text('lr')
assert not os.path.exists('tool.txt')
subprocess.run(['sh', '-c', '[ -e tool.txt ] || echo made > tool.txt'], check=True)
found = os.listdir('out'), os.path.isdir('out'), pathlib.Path('tool.txt').read_text()
"""
    setup.first(source)
    save_checkpoint()
    assert setup.again()["found"] == (["settings.txt"], True, "made\n")


def test_shared_memory_is_created_again_with_zeros(setup):
    name = f"lmres-test-{uuid.uuid4().hex}"
    source = f"""
descriptor = _posixshmem.shm_open('/{name}', os.O_CREAT | os.O_EXCL | os.O_RDWR, mode=0o600)
os.ftruncate(descriptor, 4)
found = os.pread(descriptor, 4, 0)
os.pwrite(descriptor, b'used', 0)
os.close(descriptor)
"""
    try:
        setup.first(source)
        assert setup.again()["found"] == bytes(4)
    finally:
        Path("/dev/shm", name).unlink()


def test_a_file_that_another_process_writes_stays_visible(setup):
    setup.first("open('lock', 'x').close()")
    holder = "import sys; file = open('lock', 'w'); file.write('mine'); file.flush(); print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", holder], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            process.stdout.readline()
            with pytest.raises(FileExistsError):
                setup.again()
        finally:
            process.communicate(b"\n", timeout=60)
    assert Path("lock").read_text() == "mine"


def test_a_folder_from_before_the_run_stays_visible_on_another_host(setup):
    setup.first("found = os.path.exists('out')")
    save_checkpoint()
    setup.began_s = mtime_barrier()
    assert setup.again()["found"]


def test_data_that_the_first_setup_saw_stays_visible_although_it_was_copied_later(setup):
    Path("data").mkdir()
    Path("data/a.bin").touch()
    setup.first("found = os.listdir('data'), os.path.isfile('data/a.bin')")
    Path("data/a.bin").write_text("copied")
    assert setup.again()["found"] == (["a.bin"], True)


def test_the_files_of_a_dataset_do_not_fill_the_record_and_no_name_is_in_it(setup):
    setup.first("[os.path.exists(f'labels/{n}.txt') for n in range(20000)]\nassert not os.path.exists('out')")
    save_checkpoint()
    setup.again()
    assert len(setup.record.text) < 4096 and "out" not in setup.record.text.split()


def test_the_journal_has_the_record_of_a_setup_that_was_killed(setup, tmp_path):
    journal = tmp_path / "journal"
    setup.first("os.mkdir('out')", journal)
    setup.record = SetupRecord(setup_paths.read_journal(journal) + "found 12")
    setup.again()
    assert len(setup.record.created) == 1
    assert journal.stat().st_mode & 0o077 == 0


def test_an_error_of_a_recorded_call_shows_no_frame_of_lmres(setup):
    with pytest.raises(FileNotFoundError) as raised:
        setup.first("os.stat('missing')")
    last = -1 if sys.version_info >= (3, 11) else -2  # Python 3.10 raises again with the traceback that it has saved
    assert raised.traceback[last].path.name == "train.py" and os.stat.__class__ is len.__class__
