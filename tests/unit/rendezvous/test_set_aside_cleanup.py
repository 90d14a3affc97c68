"""What a finished run leaves of ``lmres-set-aside``."""

from pathlib import Path

import pytest

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import SnapshotKey
from lmres.rendezvous.agent.set_aside import SET_ASIDE_VARIABLE, Launch, SetAsideStates


@pytest.mark.parametrize("has_step", [True, False])
@pytest.mark.parametrize("token", ["mine-", "other-"])
def test_a_finished_run_removes_its_own_folder_even_if_only_the_note_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_step: bool, token: str
) -> None:
    monkeypatch.setenv(SET_ASIDE_VARIABLE, str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    states = SetAsideStates("run", Launch(), None)
    folder = Path(states.candidates(f"{token}1")[0])
    (folder / "run").mkdir(parents=True)
    if has_step:
        Path(str(layout.step_folder(folder / "run", SnapshotKey(7, 1)))).mkdir()
    states.record_written(str(folder))
    assert list(folder.glob(".launch-*"))

    states.remove_obsolete("mine-")
    assert folder.parent.exists() == folder.exists() == (token == "other-")
