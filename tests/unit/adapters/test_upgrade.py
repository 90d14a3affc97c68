"""Images and logs of older releases are read as the present format. The files are in ``tests/stored``."""

import json
import re
import struct
import tarfile
from types import SimpleNamespace

import pytest
import torch

from lmres.adapters.capture import rng, upgrade
from lmres.adapters.capture.fingerprint import Sample
from lmres.adapters.capture.image import read
from lmres.adapters.capture.state import FORMAT
from lmres.adapters.capture.tensors import as_bytes
from lmres.adapters.resume import entries, journal
from lmres.adapters.resume.captured import Captured
from lmres.adapters.resume.engine import ResumeEngine
from lmres.adapters.resume.patches.steps import _Closure
from lmres.errors import CaptureError
from tests.stored import kit
from tests.stored.make import HERE, STEP


def captured(name, folder):
    own, shared = kit.parts(kit.newest(kit.unpack(name, folder / name) / "durable"))
    found = Captured(SimpleNamespace(own=own, shared=shared, step=STEP), {})
    found.read_notes()
    return found


def replay(name, folder):
    log = kit.newest(kit.unpack(name, folder / name) / "durable").with_suffix(".log").read_bytes()
    return journal.JournalReader(log, len(log))


@pytest.mark.parametrize("name", kit.NAMES)
def test_the_files_have_no_path_and_no_host(name, tmp_path):
    with tarfile.open(HERE / f"{name}.tar.xz") as archive:
        for entry in archive:
            assert (entry.uname, entry.gname) == ("", "")
            assert not re.findall(rb"(?<![\w/])(?:/[\w.-]{2,}){2,}", archive.extractfile(entry).read()), entry.name
    assert (HERE / f"{name}.tar.xz").stat().st_size < 100_000
    life = captured(name, tmp_path).notes["life"]
    assert life["host"] == life["MASTER_ADDR"] == "host"


@pytest.mark.parametrize("name", kit.NAMES)
def test_the_same_step_of_the_same_program_is_read_alike(name, tmp_path):
    old, new = captured(name, tmp_path), captured(kit.PRESENT, tmp_path)
    assert old.loaded.meta["format"] == FORMAT
    assert old.loaded.meta.keys() == new.loaded.meta.keys()
    assert old.values[:2] == new.values[:2]
    for key in ("python_generators", "tensors", "iterators"):
        assert old.notes[key] == new.notes[key], key
    generators = [each.loaded.tensors[each.loaded.meta["rng"]["cpu"]] for each in (old, new)]
    assert torch.equal(*generators)
    assert rng.unpack(as_bytes(generators[0]))[2] is not None
    (then,), (now,) = (each.generators_and_loaders()[1].values() for each in (old, new))
    assert then[:2] == now[:2]


def test_generators_in_the_log_of_the_first_release_are_unpacked(tmp_path, monkeypatch):
    """Its notes have the same packing as its log."""
    manifest, seen, repacked = kit.newest(kit.unpack("f634b89", tmp_path)), [], upgrade.repacked
    monkeypatch.setattr(upgrade, "repacked", lambda data: seen.append(data) or repacked(data))
    read(*kit.parts(manifest))
    ((_, states, *_),) = captured(kit.PRESENT, tmp_path).generators_and_loaders()[1].values()
    assert seen[0] != states[0] == rng.pack(rng.unpack(seen[0]))


def test_the_fingerprint_of_the_first_release_is_found(tmp_path):
    model, state = torch.nn.Linear(8, 2, dtype=torch.float64), captured("f634b89", tmp_path)
    model.load_state_dict({key: state.loaded.tensors[f"r0.p.module.linear.{key}"] for key in ("weight", "bias")})
    assert replay("f634b89", tmp_path).marks[STEP].fingerprint == Sample((model,)).first_release_number()


@pytest.mark.parametrize("name", ["f634b89", "c543680"])
def test_what_lmres_logs_itself_does_not_shift_the_values(name, tmp_path):
    log = replay(name, tmp_path)
    log.go_to(log.marks[3])
    assert log.lacks_arrays == (name == "f634b89")
    if log.lacks_arrays:
        with pytest.raises(journal.Unread):
            log.scalar(0)
    else:
        assert type(log.scalar(77)) is bytes
        assert log.scalar(0) is True
    assert type(log.scalar(77)) is float


def test_a_closure_is_called_once_if_the_log_does_not_tell():
    engine, calls = ResumeEngine(resume_step=5, on_step=print, on_problem=print), []
    engine.phase, engine.skipping, engine.logging = "skip", True, True
    log = struct.pack("<cQQI", b"S", 1, 0, 0) + struct.pack("<cHd", b"f", 9, 0.5)
    engine.reader = journal.JournalReader(log, len(log))
    engine.reader.go_to(engine.reader.marks[0])
    _Closure(engine, None, lambda: calls.append(engine.reader.scalar(9))).end()
    assert calls == [0.5]


def test_a_part_of_a_root_has_no_number():
    def root(*items):
        return {"parameters": [[item, item] for item in items], "buffers": []}

    assert [number for number, _ in upgrade._roots([root("a", "b"), root("b"), root("c")])] == [1, 0, 2]


def test_a_later_format_is_refused(tmp_path):
    own, shared = kit.parts(kit.newest(kit.unpack(kit.PRESENT, tmp_path) / "durable"))
    now, later = (json.dumps(f'"format":{number}')[1:-1].encode() for number in (FORMAT, FORMAT + 1))
    with pytest.raises(CaptureError, match=f"format {FORMAT + 1}.* 1 to {FORMAT}.*newer"):
        read(memoryview(bytes(own).replace(now, later)), shared)


def test_the_tags_of_the_log_change_only_with_the_format():
    """If this fails, follow ``tests/stored/README.md``."""
    sizes = {b"S": 21, b"Z": 1, b"f": 11, b"i": 11, b"b": 4}
    sizes |= {b"s": 9, b"K": 16, b"F": 7, b"D": 11, b"I": 7, b"T": 4}
    assert (FORMAT, entries.SIZES, entries.WITH_LENGTH, entries.HEAD.size) == (4, sizes, b"wrepvj", 7)
