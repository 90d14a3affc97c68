"""Convert the notes of older formats to ``schema.notes.Notes``.

This module imports no torch, because the command line reads the notes too. It checks no values: the reader does.
"""

import json
from typing import Any

import msgspec

from lmres.adapters.schema.packed import Packed
from lmres.adapters.schema.variable_history import VariableHistory
from lmres.migrations.findings import upgrade_actions, upgrade_finding

_FIELDS = {
    "identity of the training": "identity",
    "code versions": "code_versions",
    "hash of the first batch": "first_batch_hash",
    "the level of the loss": "spike_detector",
    "the loop begins by dropping its gradients": "drops_gradients",
    "steps run without a visible forward": "has_inferred_forwards",
    "steps before the present round of the outermost loop": "iteration_start_step",
    "frames that run only setup loops": "setup_depth",
    "rounds that have changed the structure": "warmup_ranges",
    "how a passive rank counts its steps": "passive_rhythm",
    "why the loop has ended": "loop_stop",
    "the resume strategy that has worked": "known_strategy",
    "how the resume was proved": "verified",
    "a resume reads the data again": "rereads_data",
    "a resume runs no round": "skips_warmup",
    "the program does not repeat itself": "is_nondeterministic",
    "values that vary between starts": "varying_paths",
    "the program has continued from a newer checkpoint of its own": "repeats_no_steps",
    "the command line, and when it was first started": "run_start",
    "time at which the loop first began": "loop_start_s",
    "times of the later set-ups": "setup_intervals",
    "what the setup has found on the disk": "setup_record",
    "paths in the environment": "environment_paths",
    "working directories at the start and in the loop": "working_dirs",
    "folders that the loop has made": "created_dirs",
    "output folders that share files": "linked_folders",
    "when a resize has lowered a counter, and the numbers that recur": "lowered_counter",
    "the rank has changed hosts": "has_changed_hosts",
    "state of the database connections": "transactions",
    "processes that wrote to TensorBoard": "tensorboard_writers",
    "quorum_timeline_id": "timeline_id",
    "steps after which all replicas were needed": "evaluation_steps",
    "history of the variables": "variable_history",
    "fingerprint of the donor's weights": "donor_weights",
}
_DICT_FIELDS = {
    "highest step in ": "tensorboard_steps",
    "tracker in ": "tracker_runs",
    "version of Lightning's log ": "lightning_versions",
    "rows of ": "lightning_rows",
}
"""The fields whose entries were keys of their own, by the prefix of these keys."""
_UNUSED_KEYS = (
    "where the program writes",
    "the step of the user checkpoint from which the run has continued",
    "variables of the donor",
    "first states of the added generators",
    "added states that change before the forward pass",
)
"""The notes of formats up to 15 that nothing reads any more. They must not be taken for an adapter's values."""
_KEPT_LEGACY_PREFIXES = (
    "time",
    "processes that wrote to",
    "highest step in ",
    "version of Lightning's log",
    "rows of ",
)
"""The prefixes of the keys that are read from formats 1 to 4. Their other notes, some of them pickled, are dropped."""


_SPIKE_DETECTOR = {
    "calm": [],
    "episode": [],
    "is_wild": False,
    "level": 0.0,
    "far": 0.0,
    "rate": 0.0,
    "top_level": 0.0,
    "top_update": 0.0,
    "top_rate": 0.0,
    "quiet": 0,
    "told": [0, 0.0],
}
"""The attributes that formats up to 17 stored by name, with their defaults, in the order of ``LossHistory``."""


def upgrade_notes(metadata: dict[str, Any], stored_format: int) -> None:
    """Convert the notes and the findings in a snapshot's metadata in place."""
    if stored_format < 16 and "learned" in metadata:
        _from_learned(metadata, stored_format)
    if stored_format < 18 and "notes" in metadata:
        _from_strings(metadata["notes"])


def _from_strings(notes: dict[str, Any]) -> None:
    """Formats up to 17 have records as strings, each in an encoding of its own."""
    for name in ("warmup_ranges", "transactions"):
        if text := notes.pop(name, ""):
            notes[name] = {"text": text}
    if text := notes.pop("variable_history", ""):
        notes["variable_history"] = {"text": Packed.of(msgspec.json.decode(text, type=VariableHistory)).text}
    if text := notes.pop("output_sizes", ""):
        notes["output_sizes"] = json.loads(text)
    if detector := notes.pop("spike_detector", None):
        notes["loss_history"] = [detector.get(name, default) for name, default in _SPIKE_DETECTOR.items()]


def _from_learned(metadata: dict[str, Any], stored_format: int) -> None:
    """Formats up to 15 have a dict named ``learned``, with phrases as keys."""
    learned = metadata.pop("learned")
    if stored_format < 5:
        learned = {key: value for key, value in learned.items() if key.startswith(_KEPT_LEGACY_PREFIXES)}
    notes = _to_fields(learned)
    if "verified" in notes:
        method, harmless = notes["verified"]
        notes["verified"] = [upgrade_actions(method), list(map(upgrade_finding, harmless))]
    metadata["notes"] = notes
    unsought = metadata.get("unsought")
    metadata["unsought"] = upgrade_finding(unsought) if unsought else None


def _to_fields(learned: dict[str, Any]) -> dict[str, Any]:
    notes: dict[str, Any] = {}
    for key, value in learned.items():
        prefix = next(filter(key.startswith, _DICT_FIELDS), None)
        if key in _FIELDS:
            notes[_FIELDS[key]] = value
        elif prefix is not None:
            notes.setdefault(_DICT_FIELDS[prefix], {})[key.removeprefix(prefix)] = value
        elif key not in _UNUSED_KEYS:
            notes.setdefault("adapter_values", {})[key] = value
    if "known_strategy" in notes:
        command_digest, flags = notes["known_strategy"]
        folder = flags["refused_folder"]
        if not isinstance(folder, str):  # format 13 has a checksum, from which the folder's key cannot be derived
            folder = ""
        notes["known_strategy"] = [command_digest, _attempt_name(flags), folder]
    return notes


def _attempt_name(flags: dict[str, Any]) -> str:
    """Return the attempt that has the options of a strategy that was stored as flags."""
    seeking = ""
    if flags.get("is_cautious"):
        seeking = "loose" if flags.get("writes_objects_early", True) else "cautious"
    hiding = ""
    if flags.get("hides_leftovers"):
        hiding = "clean"
    elif flags.get("hides_checkpoints"):
        hiding = "unsaved"
    return "_".join(filter(None, (hiding, seeking))) or "plain"
