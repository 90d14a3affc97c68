"""Each kind of file that cannot be used gets one message: its path, what is wrong, the step instead, and what to do."""

import ctypes
import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
import xxhash

import lmres
from lmres.cli.main import main
from lmres.enabled.reading import RUN_ID
from lmres.errors import ConfigError
from lmres.gemini.files import layout
from lmres.gemini.files.damage import describe_skipped_steps
from lmres.gemini.files.storage import open_storage
from lmres.gemini.files.storage_path import StoragePath
from tests.contract.export import export_kit as kit
from tests.support.messages import mentions
from tests.support.s3_server import (
    fixture_server,  # noqa: F401
)
from tests.unit.autoresume.enable_kit import (
    Program,
    fixture_new_process,  # noqa: F401
    written,
)

DATA, MANIFEST = "rank-000000.safetensors", "rank-000000.json"
CHECK, MOVE, SHARE = "Check the storage", "Move it out", "all hosts share the directory"


def with_fields(**changed: object) -> Callable[[bytes], bytes]:
    def change(data: bytes) -> bytes:
        fields = {name: value for name, value in (json.loads(data) | changed).items() if name != "check"}
        check = xxhash.xxh3_64_hexdigest(json.dumps(fields, sort_keys=True).encode())
        return json.dumps({**fields, "check": check}).encode()

    return change


HARMS: dict[str, tuple[str, Callable[[bytes], bytes | None], str, str]] = {
    "truncated": (DATA, lambda data: data[:10], "has 10 bytes", CHECK),
    "empty": (DATA, lambda _: b"", "has 0 bytes", CHECK),
    "flipped byte": (DATA, lambda data: data[:-1] + bytes([data[-1] ^ 1]), "has changed", CHECK),
    "missing": (DATA, lambda _: None, "is missing", SHARE),
    "empty manifest": (MANIFEST, lambda _: b"", "it is empty", CHECK),
    "changed manifest": (MANIFEST, lambda data: data.replace(b"true", b"false"), "checksum", CHECK),
    "manifest of another step": (MANIFEST, with_fields(step=7), "step 7", MOVE),
    "manifest of another run": (MANIFEST, with_fields(run_id="other"), "run 'other'", MOVE),
}


@pytest.fixture(params=["folder", "s3"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "files") if request.param == "folder" else request.getfixturevalue("server").directory()


def step_3(directory: str) -> StoragePath:
    """Let a program save steps 2 and 3, and return the folder of the second."""
    program = Program(directory)
    for step in (2, 3):
        program.train(step)
        program.session._files.wait()
    written().detach()  # the end of the outer loop has captured step 3 again
    return layout.step_folder(layout.run_folder(directory, RUN_ID), layout.scan(directory, RUN_ID).copies[0].key)


def harm(path: StoragePath, change: Callable[[bytes], bytes | None]) -> None:
    storage = open_storage(path)
    data = change(storage.read_small(path))
    storage.remove(path)
    if data is not None:
        storage.put(path, data)


def printed(capsys: pytest.CaptureFixture[str], *arguments: object, code: int) -> str:
    assert main(["checkpoints", *map(str, arguments)]) == code
    return "".join(capsys.readouterr())


@pytest.mark.parametrize("kind", HARMS)
def test_the_step_before_is_used(directory: str, kind: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    name, change, wrong, remedy = HARMS[kind]
    harm(path := step_3(directory) / name, change)
    facts = str(path), wrong, remedy
    text = printed(capsys, "verify", directory, code=1)
    assert mentions(text, *facts, "newest intact step is 2") and text.count(str(path)) == 1, text
    export = "export", directory, "--to", tmp_path / "out"
    if kind == "flipped byte":  # only reading shows it
        assert mentions(text := printed(capsys, *export, code=75), *facts, "Nothing was exported"), text
    else:
        assert mentions(text := printed(capsys, *export, code=0), *facts, "step 2", "step 3 is skipped"), text
        assert mentions(text := printed(capsys, "list", directory, code=0), *facts, "complete step is 2"), text
    assert Program(directory).session.resume_step == 2
    message, _ = capsys.readouterr().err.splitlines()
    assert mentions(message, *facts, "Step 2 is used instead of step 3"), message


def test_a_missing_rank_and_a_stray_file(directory: str, capsys: pytest.CaptureFixture[str]) -> None:
    state = kit.trained(kit.Net())
    kit.save_all(directory, state, state, step=2)
    kit.save(directory, state, ranks=2, step=1)  # it may just be removed
    folder = kit.save(directory, state, ranks=2, step=3)
    open_storage(folder).put(stray := folder.parent / "notes.txt", b"mine")
    missing, foreign = describe_skipped_steps(layout.scan(directory, "run").damage, 2)
    assert mentions(missing, str(folder / "rank-000001.json"), "is missing", "Step 2 is used instead", SHARE)
    assert mentions(foreign, str(stray), "not written by lmres", "Step 2 is used", MOVE)
    assert mentions(printed(capsys, "verify", directory, code=0), str(folder), "rank 1", "intact step is 2", SHARE)


def assert_refused(directory: str, capsys: pytest.CaptureFixture[str], *facts: str) -> None:
    for action, code in (("list", 0), ("verify", 1)):
        assert mentions(text := printed(capsys, action, directory, code=code), *facts, "refuse to start"), text
    with pytest.raises(ConfigError) as refusal:
        Program(directory)
    assert mentions(str(refusal.value), *facts, "another directory")


def test_a_newer_format_is_refused(directory: str, capsys: pytest.CaptureFixture[str]) -> None:
    harm(path := step_3(directory) / MANIFEST, with_fields(version=99))
    assert_refused(directory, capsys, str(path), "version 99", "release of lmres")


@contextmanager
def without_privileges() -> Iterator[None]:
    """Let modes of files hold for this thread and those that it starts, also under root."""
    libc, header, sets = ctypes.CDLL(None), (ctypes.c_uint32 * 2)(0x20080522, 0), (ctypes.c_uint32 * 6)()
    assert libc.capget(header, sets) == 0
    effective, sets[0] = sets[0], 0
    assert libc.capset(header, sets) == 0
    try:
        yield
    finally:
        sets[0] = effective
        assert libc.capset(header, sets) == 0


def test_an_unreadable_file_is_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (path := Path(step_3(str(tmp_path)), MANIFEST)).chmod(0)
    with without_privileges():
        assert_refused(str(tmp_path), capsys, str(path), "Permission denied", "Make it readable")


def test_the_state_of_another_program_is_refused(directory: str) -> None:
    folder, model = step_3(directory), torch.nn.Linear(4, 3)
    with pytest.raises(ConfigError) as refusal:
        lmres.enable(model, torch.optim.Adam(model.parameters()), directory)
    assert mentions(str(refusal.value), str(folder), "[2, 4]", "No other step", "program that wrote it")
