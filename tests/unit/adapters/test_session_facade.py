"""The public API ``lmres.session()``."""

import mmap
import socket
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

import lmres
from lmres.adapters.runtime import agent_link as attached
from lmres.adapters.session import Session
from lmres.adapters.snapshots.checkpointer import Checkpointer
from lmres.autoresume.program.engine import ProgramEngine
from lmres.link.page import COUNTERS, COUNTERS_OFFSET, PAGE_BYTES


class Inner:
    """The session of an attached worker."""

    def __init__(self, attachment: Any = None) -> None:
        self.attachment = attachment
        self.step = 12
        self.replicas = None
        self.attached = True


def attachment() -> Any:
    engine = ProgramEngine(resume_step=0, on_step=print, on_problem=print)
    engine.start_protection(Mock())
    return Mock(
        checkpointer=Mock(Checkpointer), engine=engine, **{"contents.added_states": {}, "guard.retry.reason": ""}
    )


def of(inner: Inner) -> Session:
    return Session(inner)  # type: ignore[arg-type]


def test_there_is_no_session_outside_a_worker() -> None:
    assert lmres.session() is None


def test_an_attached_worker_has_a_session_until_it_detaches(monkeypatch: pytest.MonkeyPatch) -> None:
    inner = Inner()
    monkeypatch.setattr(attached, "_session", inner)
    assert isinstance(lmres.session(), Session)
    inner.attached = False
    assert lmres.session() is None


def test_the_session_shows_steps_and_generation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LMRES_RESUME_STEP", "7")
    monkeypatch.setenv("LMRES_GENERATION", "3")
    found = of(Inner())
    assert (found.step, found.resume_step, found.generation, found.protected) == (12, 7, 3, False)


def test_without_the_variables_step_and_generation_are_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LMRES_RESUME_STEP", raising=False)
    monkeypatch.delenv("LMRES_GENERATION", raising=False)
    assert (of(Inner()).resume_step, of(Inner()).generation) == (0, 0)


def test_protected_while_the_engine_has_a_checkpointer() -> None:
    made = attachment()
    found = of(Inner(made))
    assert found.protected
    made.engine.give_up("a reason")
    assert not found.protected


@pytest.mark.parametrize("refused", [3, "text", None, {"a": object()}, (1, 2), object()])
def test_objects_that_cannot_be_added(refused: Any) -> None:
    for inner in (Inner(), Inner(attachment())):
        with pytest.raises(ValueError, match=r"add_state\('it'\).*tensor"):
            of(inner).add_state("it", refused)


def test_added_states() -> None:
    made = attachment()
    tensor, model = torch.zeros(2), torch.nn.Linear(1, 1)
    found = of(Inner(made))
    found.add_state("tensor", tensor)
    found.add_state("model", model)
    found.add_state("tensor", tensor)
    assert made.contents.added_states == {"tensor": tensor, "model": model}
    with pytest.raises(ValueError, match="another object"):
        found.add_state("tensor", torch.zeros(2))


def test_plain_values_are_restored_in_place() -> None:
    made = attachment()
    count = torch.zeros(())
    values, trainer = {"tokens": count, "best": 1.0}, SimpleNamespace(epoch=1, log=print)
    of(Inner(made)).add_state("values", values)
    of(Inner(made)).add_state("trainer", trainer, fields=["epoch"])
    made.contents.added_states["values"].load_state_dict({"tokens": torch.tensor(7.0), "best": 0.5})
    made.contents.added_states["trainer"].load_state_dict({"epoch": 3})
    assert (count.item(), values["best"], trainer.epoch) == (7.0, 0.5, 3)
    assert made.contents.added_states["trainer"].state_dict() == {"epoch": 3}
    with pytest.raises(ValueError, match=r"log.*fields="):
        of(Inner(made)).add_state("whole", trainer)


@pytest.mark.parametrize(("step", "error"), [(1.0, TypeError), (None, TypeError), (-1, ValueError)])
def test_a_step_is_a_count(step: Any, error: type[Exception]) -> None:
    for call in (of(Inner()).restore, of(Inner()).end_step):
        with pytest.raises(error, match="number of completed steps"):
            call(step)


def test_without_protection_the_program_keeps_its_own_step() -> None:
    assert of(Inner()).restore(torch.tensor(20)) == 20
    of(Inner()).end_step(21)


def test_without_protection_adding_and_capturing_do_nothing() -> None:
    of(Inner()).add_state("it", torch.zeros(1))
    of(Inner()).checkpoint()


def test_checkpoint_asks_for_the_next_boundary() -> None:
    made = attachment()
    of(Inner(made)).checkpoint()
    made.calls.checkpoint.assert_called_once_with()


def test_progress_on_the_page() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs, mmap.mmap(-1, PAGE_BYTES) as page:
        session = attached.WorkerSession(ours.fileno(), page, may_be_helper=False)
        COUNTERS.pack_into(page, COUNTERS_OFFSET, 5, 0)
        Session(session).mark_progress()
        step, moment = COUNTERS.unpack_from(page, COUNTERS_OFFSET)
        assert step == 5
        assert moment > 0
        session.page = bytearray(PAGE_BYTES)
