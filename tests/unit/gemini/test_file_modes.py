"""Checkpoints are private, unless their directory was set up for a group."""

import os
import stat

import pytest

from lmres.gemini.files import mount
from lmres.rendezvous.agent.secret import choose_secret
from lmres.store.address import StoreAddress


@pytest.mark.parametrize(
    ("directory_mode", "name", "modes"),
    [
        (0o755, "run", [0o700, 0o700, 0o600]),
        (0o775, "run", [0o700, 0o700, 0o600]),
        (0o1777, "run", [0o700, 0o700, 0o600]),
        (0o770, "run", [0o750, 0o750, 0o640]),
        (0o2755, "run", [0o750, 0o750, 0o640]),
        (0o2770, mount.SET_ASIDE_DIR_NAME, [0o700, 0o700, 0o600]),
    ],
)
def test_new_files_follow_their_directory(tmp_path, directory_mode, name, modes):
    tmp_path.chmod(directory_mode)
    file = tmp_path / name / "step" / "rank"
    previous_umask = os.umask(0o022)
    try:
        mount.make_folder(file.parent)
        mount.create_file(file)
    finally:
        os.umask(previous_umask)
    assert [stat.S_IMODE(path.stat().st_mode) & 0o777 for path in (file.parents[1], file.parent, file)] == modes


def test_a_directory_that_an_agent_creates_is_not_set_up_for_a_group(tmp_path):
    store = StoreAddress(endpoints=(("192.0.2.1", 29400),), run="run", finds_secret=True)
    previous_umask = os.umask(0o002)
    try:
        assert choose_secret(store, max_nodes=2, checkpoint_dir=str(tmp_path / "files")).shared_file
    finally:
        os.umask(previous_umask)
    assert stat.S_IMODE((tmp_path / "files").stat().st_mode) == 0o700
