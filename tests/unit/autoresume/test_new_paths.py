"""An output folder with a new name gets the files of the earlier one."""

from lmres.outputs.journal import Entry
from lmres.outputs.new_paths import fill
from lmres.outputs.put_back import Rules


def test_only_lock_files_stay_behind(tmp_path):
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    outputs = {"wall_clock", "last_block", "shard.block"}
    for name in (*outputs, "lock", "train.lock", "pid_lock"):
        (old / name).write_text(name)

    outcome = fill({str(old): Entry("loop")}, str(old), str(new), Rules(), lambda: None, may_link=False)

    assert not outcome.problems
    assert {path.name: path.read_text() for path in new.iterdir()} == {name: name for name in outputs}
