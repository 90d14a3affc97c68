"""Let the release write the archive, in the nursery of its own tests."""

import io
import os
import subprocess
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.contract.resume_kit import Nursery
from tests.stored.loops import ARCHIVE, HERE, PROGRAM, RELEASE, STEPS, python_of

with TemporaryDirectory() as folder, tarfile.open(ARCHIVE, "w:xz") as archive:
    packed = subprocess.check_output(["git", "archive", RELEASE, "lmres", "tests"], cwd=HERE.parents[2])
    subprocess.run(["tar", "-x"], input=packed, cwd=folder, check=True)
    os.chdir(folder)
    os.environ["PYTHONPATH"] = folder
    nurseries = {}
    for python in set(map(python_of, STEPS)):
        early = ["matplotlib"] * (python == python_of("mmengine"))  # else the state notes its folder
        nurseries[python] = Nursery(
            str(python), [*early, "lmres.adapters.bootstrap.assemble", "lmres.autoresume.attachment"]
        )
    for shape, steps in STEPS.items():
        images = Path(folder, shape, "images")
        life = nurseries[python_of(shape)].life("record", PROGRAM, [shape], images.parent, keep=steps, images=images)
        assert life.codes == [0], life.err
        for name in (f"{step}-{part}0" for step in steps for part in ("own", "shared")):
            data = (images / name).read_bytes()
            entry = tarfile.TarInfo(f"{shape}/{name}")  # without an owner and a time
            entry.size = len(data)
            archive.addfile(entry, io.BytesIO(data))
    for nursery in nurseries.values():
        nursery.close()
