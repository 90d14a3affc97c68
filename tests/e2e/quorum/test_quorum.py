"""``mode: quorum``: an unchanged program, real agents. Replicas die, the others go on in the same processes."""

import contextlib
import json
import os
import signal
import time
from pathlib import Path

import psutil
import pytest
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from lmres.cli.doctor.run import check_run
from lmres.cli.main import main
from lmres.observer.client import RunAddress
from tests.e2e.kit.cluster import DEBUG, free_port, wait_until, without_numpy
from tests.e2e.kit.health_command import HealthCommand
from tests.e2e.kit.hosts import GLOO, hosts
from tests.e2e.kit.metrics import shown_role
from tests.e2e.kit.replicas import MORE_STEPS, training
from tests.support.messages import mentions
from tests.support.processes import gone


def test_the_others_go_on_when_a_worker_is_killed_and_it_comes_back(tmp_path: Path) -> None:
    with training(tmp_path, policy=DEBUG) as run:
        for name in "ab":
            run.agents.start(name, args={"--local-addr": "127.0.0.2"})
        first, victim = run.pid(0), run.pid(1)
        node = run.holder(victim)
        os.kill(victim, signal.SIGKILL)
        run.wait_back(1, victim)
        theirs = {each.laddr for each in psutil.Process(run.pid(1)).net_connections()}
        links = [each for each in psutil.Process(first).net_connections() if each.raddr in theirs]
        assert links and all("127.0.0.2" in (each.laddr.ip, each.raddr.ip) for each in links), links
        run.end()
        assert "received the state from replica 0" in run.holder(victim).log
        assert "replica 1 rejoined" in run.holder(first).log
        assert {note["pid"] for note in run.notes(0)} == {first}, "slot 0 was never stopped"
        assert "program: rank 0 begins" in run.holder(first).log, "the program sets up its own logging"
        assert run.agents.all_events("quorum_changed", members=[0], reason="replica 1 left")
        assert run.notes(1)[-1]["names"] == [run.agents.run_id, "1"]
        context = json.loads((node.state_dir / "restart_context.json").read_text())
        assert (context["run_id"], context["slot"], context["active"][0]["slot"]) == (run.agents.run_id, 1, 1)
        assert node.events("generation_started", slot=1, ranks=[1], world_size=2)
        assert {event["rank"] for event in node.events() if "rank" in event} == {1}
        assert node.events("quorum_changed", generation=2)
        assert not node.events("resume_degraded")
        assert {note["run"] for note in run.notes(1)} == {f"run {first}"}, "what the set-up has agreed on still holds"
        last = [run.notes(slot)[-1] for slot in (0, 1)]
        assert last[0]["best"] == last[1]["best"], "the program's own variables are those of the others"
        assert last[1]["alone"] > 0, "what only this rank reads is its own"
        assert {note["share"] for note in run.notes(1)} == {1}, "it keeps its own part of the data"
        averages = [[note["average"] for note in run.notes(1) if (note["pid"] == victim) == was] for was in (1, 0)]
        assert averages[1][0] > averages[0][MORE_STEPS // 2], "what only this rank keeps comes from its vault"


def test_the_others_go_on_when_a_replica_is_frozen_hangs_or_fails(tmp_path: Path) -> None:
    policy = "heartbeat: {timeout_s: 4}\ndetection: {hang_timeout_s: 9}\n"
    with training(tmp_path, "a", "b", policy=policy, max_restarts=4) as run:
        first = run.pid(0)
        for trouble in ("freeze", "hang", "fail", "exit"):
            victim = run.pid(1)
            if trouble == "freeze":
                os.kill(victim, signal.SIGSTOP)
            else:
                (tmp_path / "notes" / f"{trouble} 1").touch()
            run.wait_back(1, victim)
        run.end()
        assert "process sent no heartbeat" in run.holder(first).log, "the heartbeat finds a frozen replica"
        assert {note["pid"] for note in run.notes(0)} == {first}


def test_a_replica_with_another_structure_does_not_train_on(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", env={"HOOKS_AFTER": "5"}) as run:
        first, victim = run.pid(0), run.pid(1)
        node = run.holder(victim)
        os.kill(victim, signal.SIGKILL)
        wait_until("the refusal", lambda: mentions(node.log, "would diverge from the original run", "gradient hook"))
        run.wait_steps(0, MORE_STEPS)
        later = [note["pid"] for note in run.notes(1) if note["pid"] != victim]
        assert len(later) == len(set(later)) and {note["pid"] for note in run.notes(0)} == {first}


def test_one_replica_rehearses_its_resume(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Once for the policy, and once for the operator."""
    with training(tmp_path, "a", "b", policy="recovery: {rehearse_at_step: 30}\n") as run:
        first = run.pid(0)
        wait_until("the rehearsal of the policy", lambda: run.agents.all_events("recovery_completed"))
        assert main(["rehearse", "--rdzv-endpoint", run.agents.endpoint, "--rdzv-id", run.agents.run_id]) == 0
        assert "replica 1" in capsys.readouterr().out
        run.end()
        assert [len({note["pid"] for note in run.notes(slot)}) for slot in (0, 1)] == [1, 3]
        assert len(run.holder(first).events("plan_committed", rehearsal=True, replica=1)) == 2
        assert not run.agents.all_events("fault_detected")


def test_the_steps_of_a_replica_can_be_read_but_not_rolled_back_to(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with training(tmp_path, "a", "b") as run:
        which = ["--rdzv-endpoint", run.agents.endpoint, "--rdzv-id", run.agents.run_id]
        wait_until("a step in memory", lambda: main(["checkpoints", "verify", *which]) == 0)
        assert f"{run.agents.run_id}.0" in capsys.readouterr().out
        assert main(["rollback", "1", *which]) == 1 and "quorum" in capsys.readouterr().out
        run.end()
        assert len({note["pid"] for note in run.notes(0)}) == 1


def test_joining_replicas_die_while_they_join(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b") as run:
        pids = run.pid(0), run.pid(1)
        node = run.holder(pids[1])
        os.kill(pids[1], signal.SIGKILL)
        killed = [pids[1]]
        for generation in (2, 3):
            (newcomer,) = node.worker_pids(generation)
            killed.append(newcomer)
            time.sleep(0.3 * generation)  # in its setup, or during the reconciliation
            with contextlib.suppress(ProcessLookupError):
                os.kill(newcomer, signal.SIGKILL)
        run.wait_back(1, *killed)
        run.end()
        assert {note["pid"] for note in run.notes(0)} == {pids[0]}


def test_a_standby_takes_the_slot_of_a_lost_node(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    policy = f"observe: {{prometheus_port: {free_port()}, log_level: debug}}\n"
    with training(tmp_path, "a", "b", "s", policy=policy) as run:
        pids = run.pid(0), run.pid(1)
        roles = ["active 0", "active 1", "standby"]
        wait_until("the roles in the metrics", lambda: sorted(map(shown_role, run.agents.nodes.values())) == roles)
        lost = run.holder(pids[0])
        lost.kill_node()
        run.wait_back(0, pids[0])
        wait_until("the report of the loss", lambda: run.agents.all_events("fault_detected", failure_class="node_lost"))
        folders = [str(node.state_dir) for node in run.agents.nodes.values()]
        living = [str(node.state_dir) for node in run.agents.living()]
        for source in (["--rdzv-endpoint", run.agents.endpoint], ["--events", *folders], ["--events", *living]):
            assert main(["incidents", "0.2", "--json", "--rdzv-id", run.agents.run_id, *source]) == 0
            (incident,) = json.loads(capsys.readouterr().out)["incidents"]
            assert (incident["failure_class"], incident["action"]) == ("node_lost", "replace")
            assert [seen["node_id"] for seen in incident["evidence"]] == [lost.name]
            assert main(["incidents", "--rdzv-id", run.agents.run_id, *source]) == 0
            assert "was restarted on" in capsys.readouterr().out
        run.end(lost)
        assert len(run.holder(pids[1]).events("fault_detected", failure_class="node_lost", replica=0)) == 1
        assert len(run.agents.all_events("agent_parked")) == 1
        assert {note["pid"] for note in run.notes(1)} == {pids[1]}


def test_drained_nodes_leave_between_two_steps_and_come_back(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    health_command = HealthCommand(tmp_path / "health_command")
    with training(tmp_path, "a", "b", "s", policy=health_command.policy()) as run:

        def ask(kind: str, node: str) -> str:
            assert main([kind, node, "--rdzv-endpoint", run.agents.endpoint, "--rdzv-id", run.agents.run_id]) == 0
            return " ".join(capsys.readouterr().out.split())

        pids = run.pid(0), run.pid(1)
        run.wait_standby()
        first, second = map(run.holder, pids)
        (standby,) = {"a", "b", "s"} - {first.name, second.name}
        assert mentions(ask("drain", first.name), f"place of {first.name}", f"standby {standby}")
        run.wait_back(0, pids[0])
        assert "no standby" in ask("drain", second.name)
        wait_until("the second node is out of use", lambda: second.events("agent_parked"))
        assert "drained" in second.events("agent_parked")[0]["reason"]
        assert "used again" in ask("readmit", first.name)
        run.wait_back(1, pids[1])
        assert not run.agents.all_events("fault_detected")

        sick = run.pid(0)
        health_command.set_unhealthy(standby)
        fault = run.holder(sick).wait_event("fault_detected", failure_class="node_unhealthy")
        ask("readmit", second.name)
        run.wait_back(0, sick)
        wait_until("the reason", lambda: "fan 3 stands still" in run.holder(sick).events("agent_parked")[-1]["reason"])
        run.end()
        assert len({note["pid"] for slot in (0, 1) for note in run.notes(slot)}) == 5, "each worker started once"
        assert run.holder(sick).events("fault_detected") == [fault]


def test_all_workers_of_a_node_come_back(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", nproc=2, program="quorum_lanes.py") as run:
        pids = [run.pid(slot) for slot in range(4)]
        os.kill(pids[3], signal.SIGKILL)
        run.wait_back(2, pids[2])
        run.wait_back(3, pids[3])
        run.end(shards=2)
        assert {note["pid"] for note in run.notes(0)} == {pids[0]}


def test_sharded_replicas_save_and_load_distributed_checkpoints(tmp_path: Path) -> None:
    notes = tmp_path / "notes"
    with training(tmp_path, "a", "b", nproc=2, program="quorum_hsdp.py", max_restarts=8) as run:
        pids = [run.pid(rank) for rank in range(4)]
        (notes / "save").touch()
        wait_until("a checkpoint", lambda: list(notes.glob("step */.metadata")))
        (notes / "save").rename(notes / "load")
        steps = len(run.notes(0))
        wait_until("the end of the last save", lambda: run.notes(0)[steps + 2 :])
        os.kill(pids[3], signal.SIGKILL)
        for rank in (2, 3):
            run.wait_back(rank, pids[rank])
        assert {note["pid"] for note in run.notes(0)} == {pids[0]}
        run.check(4, shards=2)

        pids = [run.pid(rank) for rank in range(4)]
        (notes / "load").rename(notes / "save")
        (notes / "wait").touch()
        os.kill(pids[3], signal.SIGKILL)
        wait_until("a save without replica 1", lambda: "but replica 1 is missing" in run.holder(pids[0]).log)
        (notes / "wait").unlink()
        for rank, pid in enumerate(pids):
            run.wait_back(rank, pid)
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        run.agents.assert_nothing_left(within_s=15)
        last = [run.notes(rank)[-1]["digest"] for rank in range(4)]
        assert last[:2] == last[2:]
    for saved in notes.glob("step */.metadata"):
        dcp_to_torch_save(saved.parent, tmp_path / "whole.pt")  # fails if a part is missing


def test_a_replica_of_two_nodes_loses_one(tmp_path: Path) -> None:
    more = {"nnodes": "4:5", "program": "quorum_hsdp.py", "policy": "quorum: {replica_nodes: 2}\n"}
    with training(tmp_path, "a", "b", "c", "d", "s", **more) as run:
        pids = [run.pid(slot) for slot in range(4)]
        lost = run.holder(pids[3])
        lost.kill_node()
        run.wait_back(2, pids[2])
        run.wait_back(3, pids[3])
        run.end(lost, shards=2)
        assert {note["pid"] for note in run.notes(0)} == {pids[0]}
        assert run.holder(pids[2]).events("generation_started", slot=2, ranks=[2], world_size=4, replica=1)
        assert lost.events("plan_committed")[0]["active"]["3"] == lost.name


def test_only_one_side_of_a_divided_network_goes_on(tmp_path: Path) -> None:
    names = ("h1", "h2", "h3", "h4")
    with (
        hosts(*names) as net,
        training(tmp_path, nnodes="4:4", endpoint=f"{net.address('h1')}:29411", env=GLOO) as run,
    ):
        nodes = {}
        for name in names:  # in turn, so h1 gets rank 0, without which a run ends with 75
            nodes[name] = run.agents.start(name, prefix=net.prefix(name), conf={"read_timeout": "6"})
            nodes[name].wait_event("agent_joined")
        pids = [run.pid(slot) for slot in range(4)]
        cut = [slot for slot in range(4) if any(pids[slot] in nodes[name].worker_pids(1) for name in ("h3", "h4"))]
        others = [slot for slot in range(4) if slot not in cut]
        net.split_off("h3", "h4")
        assert [nodes[name].wait_exit() for name in ("h3", "h4")] == [75, 75]
        last = max(run.notes(slot)[-1]["step"] for slot in cut)
        wait_until("steps of the others", lambda: run.notes(others[0])[-1]["step"] > last + MORE_STEPS)
        wait_until("both reports", lambda: nodes["h1"].events("fault_detected", failure_class="node_lost")[1:])
        run.end(nodes["h3"], nodes["h4"])
        assert {event["replica"] for event in run.agents.all_events("fault_detected", failure_class="node_lost")} == {
            *cut
        }
        assert all({note["pid"] for note in run.notes(slot)} == {pids[slot]} for slot in range(4))


def test_lost_steps_are_reported_when_no_state_is_left(tmp_path: Path) -> None:
    policy = "checkpoint: {enabled: false}\nobserve: {log_level: error}\n"
    with training(tmp_path, "a", nnodes="1:1", program="quorum_saving.py", policy=policy) as run:
        node = run.agents.nodes["a"]
        os.kill(run.pid(0), signal.SIGKILL)
        event = node.wait_event("resume_degraded", to="own_checkpoint")
        assert event["step"] > 0 and event["step"] + event["steps_lost"] > MORE_STEPS
        assert "[lmres " not in node.log


def test_a_program_that_always_fails_ends_with_its_own_error(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", env={"FAILS_AFTER": "1"}, max_restarts=3) as run:
        for node in run.agents.nodes.values():
            assert node.wait_exit() == 76
            assert "all ranks fail" in node.events("run_finished")[0]["reason"]


@pytest.mark.parametrize("slot", [0, 1])
def test_a_replica_that_dies_after_the_others_have_ended_does_not_train_alone(tmp_path: Path, slot: int) -> None:
    """Rank 0 must still save the result, so then all repeat the end together."""
    with training(tmp_path, "a", "b", policy="checkpoint: {interval_steps: 5}\n") as run:
        victim, other, notes = run.pid(slot), run.pid(1 - slot), tmp_path / "notes"
        (notes / f"{slot} saves").touch()
        run.stop()
        wait_until("the end of the other worker", lambda: gone(other))
        os.kill(victim, signal.SIGKILL)
        (notes / f"{slot} saves").unlink()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        assert run.notes(0)[-1]["digest"] == run.notes(1)[-1]["digest"]
        assert (notes / f"{slot} has saved").exists() == (slot == 0)
        assert sum(node.log.count(f"rank {1 - slot} begins") for node in run.agents.nodes.values()) == 2 - slot
        assert {note["pid"] for note in run.notes(1 - slot)} == {other}, "no step is made again"
        assert ("replica 1 missed the end" in run.holder(victim).events("run_finished")[0]["reason"]) == (slot == 1)


@pytest.mark.parametrize(("algorithm", "saves_every"), [("local_sgd", 0), ("diloco", 8)])
def test_replicas_that_average_now_and_then(tmp_path: Path, algorithm: str, saves_every: int) -> None:
    """A checkpoint has the parameters from before an average, which are in no log."""
    policy = f"quorum: {{algorithm: {algorithm}, sync_every: 8}}\n"
    with training(tmp_path, "a", "b", policy=policy, env={"SAVES_EVERY": str(saves_every)}) as run:
        pids = run.pid(0), run.pid(1)
        os.kill(pids[1], signal.SIGKILL)
        run.wait_back(1, pids[1])
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        first, second = ({note["step"] - 1: note["start"] for note in run.notes(slot)} for slot in (0, 1))
        differing = [step for step in first.keys() & second.keys() if first[step] != second[step]]
        assert differing and all(step % 8 for step in differing), "equal after each average, and not in between"
        assert max(first) == max(second) and len(run.agents.nodes["a"].events("fault_detected")) == 1
        assert {note["pid"] for note in run.notes(0)} == {pids[0]}


def test_a_ready_replica_returns_at_the_next_average(tmp_path: Path) -> None:
    """Its requests for the program's variables must not cost a period each. The other replica waits for its setup."""

    def newest_epoch() -> int:
        return max(each["quorum_id"] for each in run.agents.all_events("quorum_changed") if len(each["members"]) == 2)

    policy = "quorum: {algorithm: diloco, sync_every: 64}\n"
    with training(tmp_path, "a", "b", policy=policy, pause_s=0.1, env={"HOLDS_AFTER": "70"}) as run:
        pid = run.pid(1)
        wait_until("step 70", lambda: all(len(run.notes(slot)) == 70 for slot in (0, 1)))
        epoch = newest_epoch()
        os.kill(pid, signal.SIGKILL)
        wait_until("the new worker's first request", lambda: newest_epoch() > epoch)
        (tmp_path / "notes" / "continue").touch()
        run.wait_back(1, pid)
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
        first = next(note for note in run.notes(1) if note["pid"] != pid)
        assert (first["step"], first["start"]) == (129, run.notes(0)[128]["start"])
        logs = "".join(node.log for node in run.agents.nodes.values())
        assert "not finished their current step" not in logs
        assert "sent the state to replica 1" in logs and "received the state from replica 0" in logs


def test_all_replicas_begin_again_if_a_missing_one_has_what_the_others_need(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", program="quorum_variants.py", policy="checkpoint: {interval_steps: 5}\n") as run:
        run.pid(0)
        (tmp_path / "notes" / "broadcast").touch()
        run.lost = run.pid(0), run.pid(1)
        os.kill(run.lost[0], signal.SIGKILL)
        for slot, pid in enumerate(run.lost):
            run.wait_back(slot, pid)
        run.end()
        assert run.first_step_again(2) > MORE_STEPS


def test_all_replicas_begin_again_while_a_new_one_is_in_its_setup(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", program="quorum_variants.py", policy="checkpoint: {interval_steps: 5}\n") as run:
        run.lost = run.pid(0), run.pid(1)
        notes = tmp_path / "notes"
        (notes / "wait 0").touch()
        os.kill(run.lost[0], signal.SIGKILL)
        wait_until("a new worker in its set-up", (notes / "0 waits").exists)
        (notes / "broadcast").touch()
        run.holder(run.lost[1]).worker_pids(3)
        (notes / "wait 0").unlink()
        for slot, pid in enumerate(run.lost):
            run.wait_back(slot, pid)
        run.end()


def test_a_program_with_own_checkpoints_comes_back_to_the_step_of_the_others(tmp_path: Path) -> None:
    with training(tmp_path, "a", "b", program="quorum_saving.py", env=without_numpy(tmp_path)) as run:
        for slot in (1, 0, 1):
            victim = run.pid(slot)
            os.kill(victim, signal.SIGKILL)
            run.wait_back(slot, victim)
        run.end()


def test_an_agent_does_not_wait_for_ever_for_the_others(tmp_path: Path) -> None:
    with training(tmp_path) as run:
        alone = run.agents.start("a", conf={"join_timeout": "4"})
        assert alone.wait_exit() == 75
        assert "1 of 2 nodes" in alone.log


def test_the_commands_show_and_stop_all_replicas(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with training(tmp_path, "a", "b", "s") as run:
        run.pid(0)
        run.wait_standby()
        where = ("--rdzv-endpoint", run.agents.endpoint, "--rdzv-id", run.agents.run_id, "--json")
        assert main(["status", *where]) == 0
        status = json.loads(capsys.readouterr().out)
        assert [node["slot"] for node in status["nodes"]] == [0, 1, None]
        assert (status["state"], status["world_size"], status["standbys"]) == ("running", 2, 1)
        standby = status["nodes"][-1]["node_id"]
        assert main(["drain", standby, *where]) == 0
        assert json.loads(capsys.readouterr().out)["role"] == "drained"
        assert main(["status", *where]) == 0
        status = json.loads(capsys.readouterr().out)
        assert (status["standbys"], status["nodes"][-1]["role"]) == (0, "drained")
        address = RunAddress(run.agents.endpoint, run.agents.run_id)
        assert check_run(address, str(run.agents.policy))["run_policy"].status == "ok"
        nodes = list(run.agents.nodes.values())
        other = run.agents.start("c", policy="mode: quorum\nquorum: {min_replicas: 2}\n")
        other_mode = run.agents.start("d", policy="mode: restart\n")
        assert [other.wait_exit(), other_mode.wait_exit()] == [64, 64]
        assert "mode: d" in other_mode.log
        assert mentions(other.log, "quorum.min_replicas", "c has 2", "has 1")
        assert main(["stop", "--wait", *where]) == 0
        for node in nodes:
            assert node.wait_exit() == 77
            assert [len(node.events(name)) for name in ("agent_joined", "agent_left")] == [1, 1]
            assert node.events("run_finished", outcome="failed")


def test_a_standby_ends_when_the_store_is_lost(tmp_path: Path) -> None:
    with training(tmp_path, nnodes="1:2") as run:
        run.agents.start("a").wait_event("agent_joined")
        standby = run.agents.start("s", conf={"read_timeout": "1"})
        standby.wait_event("agent_parked")
        os.kill(run.agents.store_pid(), signal.SIGKILL)
        assert standby.wait_exit() == 75
        assert standby.events("fault_detected", failure_class="store_lost")


def test_an_older_state_is_used_if_the_newest_files_are_damaged(tmp_path: Path) -> None:
    states = tmp_path / "states"
    policy = f"checkpoint: {{durable: {{directory: {states}, interval_steps: 10}}}}\n"
    with training(tmp_path / "first", "a", "b", policy=policy, run_id="again") as run:
        pids = run.pid(0), run.pid(1)
        wait_until("files", lambda: len(list(states.glob("*/step-*/*.json"))) >= 4)
        for node in run.agents.nodes.values():
            node.signal(signal.SIGTERM)
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [143, 143]
    for folder in states.iterdir():
        newest = max(folder.glob("step-*/*.safetensors"))
        newest.write_bytes(bytes(newest.stat().st_size))
    with training(tmp_path / "next", "a", "b", policy=policy, run_id="again") as run:
        # The new folder gets the earlier notes too.
        new = wait_until("a new step", lambda: [note for note in run.notes(0) if note["pid"] not in pids])
        assert new[0]["step"] > 1
        run.stop()
        assert [node.wait_exit() for node in run.agents.nodes.values()] == [0, 0]
