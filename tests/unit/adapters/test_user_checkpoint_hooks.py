"""Only the program's own saves and loads count as checkpoints, also below the wrapper that records their progress."""

import contextlib
import io
import pickle
from types import SimpleNamespace

import numpy as np
import torch

from lmres.adapters.detectors.watch.install import _wrap_file_opener
from lmres.adapters.interpose import checkpoints, patches
from lmres.adapters.snapshots.user_checkpoints import UserCheckpointHooks


def test_buffers_have_no_path_and_a_pickled_tensor_is_no_checkpoint(tmp_path, monkeypatch):
    watch = SimpleNamespace(checkpoint_io=lambda saves: contextlib.nullcontext())

    def wrap(_, owner, name, make_wrapper):
        monkeypatch.setattr(owner, name, _wrap_file_opener(watch, make_wrapper(getattr(owner, name))))

    monkeypatch.setattr(patches, "wrap", wrap)
    monkeypatch.setattr(checkpoints, "wrap_checkpoint_functions", lambda *_: None)
    reported, loads, saves = [], [], []
    reporter = SimpleNamespace(report_user_load=lambda path, _: reported.append(path), report_user_save=reported.append)
    hooks = UserCheckpointHooks(SimpleNamespace(phase="setup", resume_step=0), reporter, 0.0)
    hooks.on_load = loads.append
    hooks.register_save_hook(saves.append)

    pickle.loads(pickle.dumps(torch.ones(2)))
    assert (reported, loads, saves) == ([], [], [])

    file = tmp_path / "state.pt"
    torch.save(torch.ones(2), file)
    torch.load(io.BytesIO(file.read_bytes()))
    torch.load(file)
    assert (reported, loads, len(saves)) == ([str(file)] * 2, ["", str(file)], 1)

    reported.clear()
    state = {"weight": torch.ones(2), "bias": torch.zeros(2)}
    with open(tmp_path / "state.pkl", "wb") as written:
        pickle.dump(state, written)
    with open(tmp_path / "state.pkl", "rb") as read:
        pickle.load(read)
    np.save(tmp_path / "state.npy", state)
    np.load(tmp_path / "state.npy", allow_pickle=True)
    assert (reported, len(saves)) == ([str(tmp_path / "state.pkl")] * 2 + [str(tmp_path / "state.npy")] * 2, 3)
