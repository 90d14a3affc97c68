"""Which steps a vault removes after writes have failed. The files are real; the threads and the loop are not."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

from lmres.gemini.files import layout
from lmres.gemini.protocol.inventory import Key, topology_text
from lmres.gemini.protocol.messages import Assignment
from lmres.gemini.vault.persisting import Persister
from tests.contract.durable_kit import RUN, TOPOLOGY, make


def write(directory: Path, step: int, *ranks: int, of: int = 2) -> None:
    for rank in ranks:
        made = make(step=step, rank=rank, length=8)
        image = replace(made.image, topology=topology_text(nodes=of, local_world_size=1))
        replace(made, image=image).write(directory)


def steps(directory: Path) -> list[int]:
    return sorted({copy.step for copy in layout.scan(directory, RUN).images})


def test_a_failed_step_does_not_take_along_the_last_complete_one_that_the_vault_has_not_listed(tmp_path: Path) -> None:
    services = SimpleNamespace(
        options=SimpleNamespace(run_id=RUN, durable_directory=str(tmp_path)),
        writing=SimpleNamespace(run=lambda work, done: done(work(), None)),
    )
    persister = Persister(services, on_change=lambda: None)
    persister.assign(Assignment(generation=1, ranks=(0,), world_size=2, topology=TOPOLOGY), history=1)

    def note_steps_after_the_first() -> None:
        persister.note_files([copy for copy in layout.scan(tmp_path, RUN).images if copy.step > 10])

    write(tmp_path, 10, 0, 1)
    write(tmp_path, 20, 0)
    write(tmp_path, 30, 0)
    note_steps_after_the_first()
    persister.delete([Key(30, 1)], None)
    assert steps(tmp_path) == [10, 20]
    write(tmp_path, 40, 0, 1)
    note_steps_after_the_first()
    persister.delete([Key(20, 1), Key(30, 1)], Key(40, 1))
    assert steps(tmp_path) == [40]
