"""``tracked.py FOLDER``: print as JSON the steps of each run that Weights & Biases or MLflow have left there."""

import json
import struct
import sys
from pathlib import Path

from wandb.proto.wandb_internal_pb2 import Record

BLOCK, HEADER = 32768, 7


def records(data):
    """The file is a log of LevelDB, after seven bytes of its own."""
    at, parts = HEADER, b""
    while at + HEADER <= len(data):
        _, length, kind = struct.unpack_from("<IHB", data, at)
        parts, at = parts + data[at + HEADER : at + HEADER + length], at + HEADER + length
        if kind in (1, 4):
            yield Record.FromString(parts)
            parts = b""
        at += -at % BLOCK if -at % BLOCK < HEADER else 0


runs = {}
for file in Path(sys.argv[1]).glob("wandb/offline-run-*/*.wandb"):
    found = [each.history.step.num for each in records(file.read_bytes()) if each.HasField("history")]
    runs.setdefault(file.stem, []).extend(found)
for run in Path(sys.argv[1]).glob("mlruns/0/*/params"):
    runs[run.parent.name] = [int(line.split()[2]) for line in (run.parent / "metrics/loss").read_text().splitlines()]
print(json.dumps([sorted(set(steps)) for steps in runs.values()]))
