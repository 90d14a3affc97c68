"""Unpack the stored files, continue from them, and describe what they are made of."""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

import msgspec

from lmres.adapters.capture.layout import METADATA_KEY
from lmres.adapters.schema.header import FORMAT
from lmres.adapters.schema.metadata import GRAPH, INITIAL_RNG
from lmres.adapters.variables import nodes
from tests.e2e.kit.running import clean_end, running
from tests.stored.make import HERE, PROGRAMS, RANKS, STEP, settings

PROGRAM = str(PROGRAMS / "train.py")
PRESENT = f"format-{FORMAT}"
OLDEST = "f634b89"
NAMES = sorted({PRESENT, *(path.name.removesuffix(".tar.xz") for path in HERE.glob("*.tar.xz"))})
WITHOUT_LOOPS = [name for name in NAMES if not name.startswith("format-") or int(name.removeprefix("format-")) < 5]


def unpack(name: str, folder: Path) -> Path:
    with tarfile.open(HERE / f"{name}.tar.xz") as archive:
        for entry in archive:
            path = folder / "files" / entry.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(entry).read())
    return folder / "files"


def continued(folder: Path, files: Path, *arguments: str, **env: str):
    """Return a job that has these files."""
    return running(folder, PROGRAM, *arguments, env={"FILES": str(files), **env}, **settings(files))


def continue_and_lose_a_worker(folder: Path, name: str) -> None:
    """Check a job that starts from this archive. Its further restart is from a state of the present format."""
    with continued(folder, unpack(name, folder), HOLD_AT=str(STEP + 7)) as run:
        run.expected = clean_end((PROGRAM,), RANKS)
        run.kill_when_held("a")
        run.assert_bitwise()
        first, second = (plan["recovery_step"] for plan in run.cluster.all_events("plan_committed"))
        assert first == STEP < second
        assert run.cluster.all_events("protection_off") == []
        degraded = run.cluster.all_events("resume_degraded")
        assert [(told["to"], told["step"]) for told in degraded] == [("state", STEP)] * (name in WITHOUT_LOOPS)
        assert all("does not record the position in the training loop" in told["reason"] for told in degraded)


def newest(files: Path) -> Path:
    """Return the manifest of rank 0 in the newest step."""
    return max(files.rglob("rank-000000.json"))


def parts(manifest: Path) -> tuple[memoryview, memoryview]:
    """Return the own and the shared part of the image."""
    data = memoryview(manifest.with_suffix(".safetensors").read_bytes())
    length = json.loads(manifest.read_bytes())["parts"]["own"]["length"]
    return data[:length], data[length:]


def structure(manifest: Path) -> dict[str, Any]:
    """Return the names and types in the files of one rank, as they are written: nothing is upgraded."""
    data = manifest.with_suffix(".safetensors").read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    header = json.loads(data[8:start])
    meta = json.loads(header.pop("__metadata__")[METADATA_KEY])

    def item(name: str) -> bytes:
        begin, end = header[name]["data_offsets"]
        return data[start + begin : start + end]

    items, fields = dict(meta["extra_tensors"]), json.loads(manifest.read_bytes())
    notes = json.loads(meta["extra"])
    graph = nodes.decode(item(items[GRAPH]), nodes.Graph)
    return {
        "versions": (meta["format"], fields["version"]),
        "manifest": _types(fields, 3),
        "meta": _types({**meta, "extra_tensors": None}, 4),
        "notes": _types(notes, 1),
        "fields of the notes": sorted(notes["notes"]),
        "set-up": _types(notes["set_up"], 1),
        "route": _types(notes["route"][0][:1], 4),
        "nodes": sorted({(int(node.kind), node.kind.name) for node in graph}),
        "data of passes": [_types(node.data, 1) for node in graph if node.kind is nodes.Kind.PASS][:1],
        "generators": [
            _types(msgspec.msgpack.decode(item(name)), 2) for name in (items[INITIAL_RNG], meta["rng"]["cpu"])
        ],
    }


def _types(value: Any, depth: int) -> Any:
    if depth and isinstance(value, dict):
        return {key: _types(part, depth - 1) for key, part in value.items()}
    if depth and isinstance(value, list):
        return [_types(part, depth - 1) for part in value]
    return type(value).__name__
