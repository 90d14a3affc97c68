"""A node's health as its agent tells it: the record for the protocol, and the events."""

import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from lmres.policy.schema import Detection, HealthPolicy, Policy
from lmres.rendezvous.agent.monitors import health_monitor as watching
from lmres.rendezvous.agent.monitors.health_monitor import HealthMonitor
from lmres.rendezvous.workers.guardian import Guardian
from lmres.scout.health.probes import readers
from lmres.scout.health.probes import run as health
from lmres.scout.health.probes.readers import CannotRead
from lmres.scout.health.rules import HealthTracker, HostMemorySample
from tests.contract.rendezvous.agent_kit import ME, context
from tests.support.messages import mentions
from tests.support.waiting import eventually


class Events:
    def __init__(self) -> None:
        self.all: list[tuple[str, int, dict[str, Any]]] = []

    def emit(self, event: str, generation: int, **fields: Any) -> None:
        self.all.append((event, generation, fields))

    def named(self, name: str) -> list[dict[str, Any]]:
        return [fields for event, _, fields in self.all if event == name]


class Patient:
    def __init__(self, folder: Path, health: HealthPolicy | None = None) -> None:
        self.events = Events()
        self.pokes = 0
        self.has_workers = False
        self.sick = folder / "sick"
        command = f"test ! -e {self.sick} || {{ cat {self.sick}; exit 1; }}"
        health = health or HealthPolicy(interval_s=0.1, command=command)
        shared = context(
            policy=Policy(detection=Detection(health=health)),
            state_dir=folder,
            guardian=Guardian(token="t" * 16, timeout_s=30),
            events=self.events,
            wake=self.poke,
        )
        self.fitness = HealthMonitor(shared, self)  # type: ignore[arg-type]

    generation = 4

    @property
    def alive(self) -> bool:
        return self.has_workers

    def poke(self) -> None:
        self.pokes += 1


@pytest.fixture(autouse=True)
def no_threads_left() -> Iterator[None]:
    yield
    eventually(lambda: not [t for t in threading.enumerate() if t.name.startswith("lmres-health")])


@pytest.fixture
def patient(tmp_path: Path) -> Iterator[Patient]:
    made = Patient(tmp_path)
    yield made
    made.fitness.close()


def test_fit_from_the_start_and_the_checks_are_told(patient: Patient) -> None:
    patient.fitness.start()
    assert patient.fitness.record is None, "a host that was always fit needs no record"
    (armed,) = patient.events.named("protection_armed")
    assert armed["adapter"] == "health" and {"command", "disk", "memory", "network"} <= set(armed["parts"])
    assert patient.events.all[0][1] == 4
    assert patient.pokes == 0


def test_unfit_and_fit_again(patient: Patient) -> None:
    patient.sick.write_text("ECC\n")
    patient.fitness.start()
    assert (patient.fitness.record.fit, patient.fitness.record.reason) == (False, "command: ECC")
    patient.sick.unlink()
    eventually(lambda: patient.fitness.record.fit)
    record = patient.fitness.record
    assert (record.node_id, record.incarnation, record.fit, record.reason) == (ME.node_id, ME.incarnation, True, "")
    assert patient.pokes == 2


def test_a_monitor_failure_is_reported_once_and_the_monitor_restarts_with_the_next_generation(
    patient: Patient, monkeypatch: pytest.MonkeyPatch
) -> None:
    fitness, events = patient.fitness, patient.events
    fitness.start()
    fitness.restart_if_failed(4)

    def broken(self: Any, readings: Any, now_ms: int) -> Any:
        raise RuntimeError("planted")

    with monkeypatch.context() as patch:
        patch.setattr(HealthTracker, "update", broken)
        eventually(lambda: events.named("protection_off"))
        eventually(lambda: not fitness._thread.is_alive())  # type: ignore[union-attr]
    fitness.restart_if_failed(4)
    assert events.named("protection_off") == [
        {"adapter": "health", "parts": ["health"], "reason": "RuntimeError('planted')"}
    ]
    assert fitness.record is None
    fitness.restart_if_failed(5)
    eventually(lambda: len(events.named("protection_armed")) == 2)
    patient.sick.write_text("ECC\n")
    eventually(lambda: fitness.record is not None and not fitness.record.fit)


def test_little_memory_while_workers_run_is_a_warning(patient: Patient, monkeypatch: pytest.MonkeyPatch) -> None:
    low = HostMemorySample(total=100 << 30, available=1 << 20)
    monkeypatch.setattr(readers, "read_memory", lambda: low)
    patient.has_workers = True
    patient.fitness.start()
    eventually(lambda: patient.events.named("health_warning"))
    assert patient.fitness.record is None and patient.events.named("health_warning")[0]["check"] == "memory"
    patient.has_workers = False
    eventually(lambda: patient.fitness.record is not None and not patient.fitness.record.fit)
    assert patient.fitness.record.reason.startswith("memory: ")


def test_a_number_that_moves_is_no_news(patient: Patient) -> None:
    patient.sick.write_text("$(date)\n")
    patient.fitness.start()
    first = patient.fitness.record
    for number in range(4):
        patient.sick.write_text(f"{number} errors\n")
        time.sleep(0.15)
    assert patient.fitness.record == first and patient.pokes == 1


def test_a_hanging_command_blocks_nothing_and_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "FIRST_CHECK_TIMEOUT_S", 0.3)
    monkeypatch.setattr(health, "MIN_TIMEOUT_S", 0.5)
    of_other_tests = psutil.Process().children()
    patient = Patient(tmp_path, HealthPolicy(interval_s=0.1, checks=("memory",), command="sleep 60"))
    patient.fitness.start()
    assert patient.fitness.record is None
    eventually(lambda: patient.events.named("protection_off"))
    time.sleep(1.5)
    patient.fitness.close()
    (off,) = patient.events.named("protection_off")
    assert off["parts"] == ["command"] and "within 0.5 s" in off["reason"]
    assert patient.fitness.record is None
    eventually(
        lambda: all(p.status() == psutil.STATUS_ZOMBIE for p in psutil.Process().children() if p not in of_other_tests)
    )


def test_a_check_that_never_answers_is_skipped_and_others_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()

    def stuck(path: Path) -> Any:
        released.wait(20)
        raise CannotRead("released")

    monkeypatch.setattr(watching, "FIRST_CHECK_TIMEOUT_S", 0.2)
    monkeypatch.setattr(health, "MIN_TIMEOUT_S", 0.5)
    monkeypatch.setattr(readers, "read_disk", stuck)
    sick = tmp_path / "sick"
    patient = Patient(tmp_path, HealthPolicy(interval_s=0.1, checks=("memory", "disk"), command=f"test ! -e {sick}"))
    patient.fitness.start()
    try:  # on a busy machine other checks miss that limit too
        (off,) = eventually(lambda: [e for e in patient.events.named("protection_off") if e["parts"] == ["disk"]])
        assert mentions(off["reason"], "timed out", "0.5 s")
        sick.write_text("")
        eventually(lambda: patient.fitness.record is not None and not patient.fitness.record.fit)
    finally:
        released.set()
        patient.fitness.close()


def test_a_watch_costs_little(tmp_path: Path) -> None:
    patient = Patient(tmp_path, HealthPolicy(interval_s=0.1))
    patient.fitness.start()
    began, cpu = time.monotonic(), time.process_time()
    time.sleep(2.0)
    share = (time.process_time() - cpu) / (time.monotonic() - began) * 0.1 / 5.0
    patient.fitness.close()
    assert share < 0.01, f"{share:.2%} of a core at 5 s"


def test_closing_leaves_nothing_of_the_command_even_in_the_first_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watching, "CLOSE_TIMEOUT_S", 3600)  # so closing returns only if it ends the command
    monkeypatch.setattr(health, "MIN_TIMEOUT_S", 3600)
    pids = tmp_path / "pids"
    command = f"setsid sh -c 'echo $$ >> {pids}; exec sleep 3600' & sleep 0.3; echo $$ >> {pids}; sleep 3600"
    patient = Patient(tmp_path, HealthPolicy(interval_s=60, checks=("disk",), command=command))
    threading.Thread(target=patient.fitness.start, daemon=True).start()
    eventually(lambda: pids.exists() and len(pids.read_text().split()) == 2)
    patient.fitness.close()
    assert not [p for p in pids.read_text().split() if _is_running(int(p))]
    assert patient.events.all == []
    patient.fitness._first_check_done.set()  # the start still waits for it


def _is_running(pid: int) -> bool:
    return psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE


def test_a_watch_without_a_thread_is_reported_and_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    patient = Patient(tmp_path, HealthPolicy(interval_s=60, checks=("memory",)))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", full)
        patient.fitness.start()
    assert [off["reason"] for off in patient.events.named("protection_off")] == [
        'RuntimeError("can\'t start new thread")'
    ]
    patient.fitness.restart_if_failed(1)
    eventually(lambda: patient.events.named("protection_armed"))
    patient.fitness.close()
