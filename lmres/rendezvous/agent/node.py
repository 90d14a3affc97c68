"""An agent as torch's main thread uses it: wait for a group, ask whether to continue, end.

The other threads belong to its ``ControlLoop``, from which the main thread reads their results.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
from dataclasses import dataclass, replace
from pathlib import Path

from lmres.errors import ConfigError, ExitCode
from lmres.policy.schema import Policy
from lmres.rendezvous.agent.connect import connect, hosting, new_incarnation
from lmres.rendezvous.agent.context import Extensions, MetricsSink
from lmres.rendezvous.agent.control_loop import AT_EXIT, ControlLoop, run_each
from lmres.rendezvous.agent.event_log import EventLog
from lmres.rendezvous.agent.lifecycle import AgentState, Lifecycle
from lmres.rendezvous.agent.state_dir import StateDir, default_state_dir, write_private_json
from lmres.rendezvous.agent.usable_agents import UsableAgents
from lmres.rendezvous.options import AgentOptions
from lmres.rendezvous.protocol.codec import to_plain
from lmres.rendezvous.protocol.plan import Plan
from lmres.rendezvous.protocol.rounds import End, Inputs, Outcome, StopWorkers
from lmres.rendezvous.torch_agent import WorkerSpec
from lmres.system.addresses import default_node_id, gloo_interface, is_loopback
from lmres.system.auth import MAKE_SECRET, NO_SECRET

log = logging.getLogger("lmres")

_GLOO = "GLOO_SOCKET_IFNAME"


@dataclass(frozen=True, slots=True, kw_only=True)
class FormedGroup:
    """The group that torch may start, with this node's place in it. ``rank`` and ``world_size`` count the nodes
    that the program sees, ``slot`` those of the group."""

    generation: int
    slot: int
    rank: int
    world_size: int
    master_address: str
    master_port: int


class AgentNode:
    """One agent. Its public methods are called by torch's main thread."""

    _loop: ControlLoop
    """Made by ``start``: see ``Lifecycle.has_loop``."""

    def __init__(self, options: AgentOptions, policy: Policy | None, extensions: Extensions) -> None:
        self.options = options
        self.policy = options.applied_to(policy)
        self.node_id = options.node_id or default_node_id()
        folder = options.state_dir or default_state_dir(run_id=options.run_id, node_id=self.node_id)
        self._folder = StateDir(Path(folder))
        self.state_dir = self._folder.path
        context = options.restart_context_path
        self.context_path = Path(context) if context is not None else self.state_dir / "restart_context.json"
        self.events = EventLog(
            self.state_dir / "events.jsonl",
            run_id=options.run_id,
            node_id=self.node_id,
            renew_folder=self._folder.renew,
        )
        self._given_policy, self._extensions = policy, extensions
        self._metrics: MetricsSink | None = None
        self._usable = UsableAgents()
        self._life = Lifecycle(self.policy.recovery.leave_within_s)
        if (notifier := extensions.notifier) is not None:
            self.events.listeners.append(lambda event: notifier.add_event(event, self._run_token))

    @property
    def generation(self) -> int:
        """The generation of the newest workers, 0 before the first."""
        return self._loop.workers.generation if self._life.has_loop else 0

    @property
    def _run_token(self) -> str:
        """The token of the run's records, "" until they are read."""
        config = self._loop.context.agent.view.config if self._life.has_loop else None
        return config.token if config is not None else ""

    def start(self, torchs: WorkerSpec) -> None:
        """Connect to the store and start the threads. Raises ConfigError or StoreLost."""
        options, folder, timeout_s = self.options, self.state_dir, self.policy.heartbeat.timeout_s
        self.events.send_to(torchs.event_handler)
        os.environ["LMRES_RUN_ID"] = options.run_id  # also marks the store process and the guardian
        connection = connect(options, client_id=new_incarnation(), state_dir=folder, heartbeat_timeout_s=timeout_s)
        self._life.enter(AgentState.STARTING)
        role = hosting(options, connection)
        log.info(
            "this agent is %s; its events are in %s%s", self.node_id, folder / "events.jsonl", role and f"; {role}"
        )
        self._start_metrics(connection.address)
        if options.max_nodes > 1 and not os.environ.get(_GLOO) and (interface := gloo_interface(connection.address)):
            log.debug("the name of this host does not lead to its network, so workers get %s=%s", _GLOO, interface)
            os.environ[_GLOO] = interface
            if (launch := torchs.launch) is not None:
                torchs = replace(torchs, launch=replace(launch, env={**launch.env, _GLOO: interface}))
        self._loop = ControlLoop(
            options,
            self._given_policy,
            self._life,
            connection,
            node_id=self.node_id,
            state_dir=folder,
            events=self.events,
            torchs=torchs,
        )
        atexit.register(self.close, AT_EXIT)
        self._loop.start(self._report_round)

    def _start_metrics(self, address: str) -> None:
        """Offer metrics, if the policy or the environment asks for them. ``address``: that of this host."""
        port = self.policy.observe.prometheus_port
        is_wanted = port or any(name.startswith("OTEL_EXPORTER_OTLP_") for name in os.environ)
        if is_wanted:
            self._metrics = self._extensions.start_metrics(
                run_id=self.options.run_id,
                node_id=self.node_id,
                port=port,
                address=address,
                ports=self.options.ports,
            )
            self.events.listeners.append(self._metrics.add_event)

    def _report_round(self, outcome: Outcome, inputs: Inputs) -> None:
        if self._metrics is not None:
            slot = outcome.slot if outcome.slot is None or outcome.group is None else outcome.group
            self._metrics.add_round(outcome, inputs, slot)
        if (notifier := self._extensions.notifier) is not None:
            view, peers = self._loop.context.agent.view, self._loop.context.agent.cache.peers
            notifier.set_peers(view.derived("ports", lambda: {m.node_id: (m.address, m.pulse_port) for m in peers()}))
            notifier.add_wait(outcome.waiting_for if outcome.alert else "", view.generation, self._run_token)
            if (usable := self._usable.changed(view)) is not None:
                notifier.add_agents(usable, self.options.min_nodes, self._run_token)

    def next_group(self, restarts_left: int | None) -> FormedGroup | End:
        """Block until this node is in a formed group, or must end."""
        self._blame_unseen_restart()
        with self._loop.ready(restarts_left) as wait:
            while True:
                ended = self._loop.ending()
                if ended is not None:
                    return ended
                group = self._formed_group()
                if group is not None:
                    self._enter(group)
                    return group
                wait(1.0)

    def verdict(self) -> bool | End:
        """Return what torch must do now. torch asks at each of its polls.

        False: continue. True: call ``next_group`` again, since the old workers are gone. ``End``: end the agent.
        """
        if self._loop.workers.unkillable:
            return self._unkillable_end()
        ended, outcome = self._loop.ending(), self._loop.outcome
        if ended is not None and (ended.exit_code != 0 or (outcome is not None and self._must_stop(outcome))):
            self._loop.workers.stop()
            if self._loop.workers.alive:
                return False
            self._loop.workers.hand_back()  # the workers are gone, so torch has nothing to stop
            return ended
        if outcome is None or ended is not None or not self._must_stop(outcome) or self._loop.workers.alive:
            return False
        if outcome.standing == "ended":  # the run is over, but this agent still writes its state
            return False
        self._loop.workers.hand_back()
        # The charged node returns False: torch then sees the failure itself and uses up a restart.
        return not (outcome.charged and self._loop.workers.has_failure)

    def leave_on_signal(self, name: str) -> bool:
        """Return True if this agent saves its state first and then ends by itself. Safe in a signal handler."""
        return self._life.hear_signal(name)

    def close(self, torch_state: str) -> None:
        """Leave the run and end everything that this agent started. Idempotent, takes a limited time, never raises."""
        if self._life.state not in (AgentState.RUNNING, AgentState.WAITING):
            return
        if self._extensions.notifier is not None:
            self._extensions.notifier.settle()
        self._loop.close(torch_state)
        run_each(lambda: self._metrics.close() if self._metrics is not None else None, self.events.close)

    # -- helpers -------------------------------------------------------------------------------------------------------

    def _must_stop(self, outcome: Outcome) -> bool:
        order = outcome.order(StopWorkers)
        return order is not None and order.generation == self._loop.workers.generation

    def _formed_group(self) -> FormedGroup | None:
        """Return the newest group if it has formed, includes this node, and has no workers here yet."""
        outcome = self._loop.outcome
        if outcome is None or outcome.formed is None or outcome.plan is None or outcome.slot is None:
            return None
        formed = outcome.formed
        if formed.generation <= self._loop.workers.generation or formed.generation != outcome.plan.generation:
            return None
        return FormedGroup(
            generation=formed.generation,
            slot=outcome.slot,
            rank=self._loop.context.first_rank(outcome.plan) // self._loop.context.local_world_size + outcome.slot,
            world_size=self._loop.context.world_nodes(outcome.plan),
            master_address=formed.master_address,
            master_port=formed.master_port,
        )

    def _enter(self, group: FormedGroup) -> None:
        """Prepare everything for the workers of this generation, which torch starts next."""
        outcome = self._loop.outcome
        assert outcome is not None and outcome.plan is not None
        is_first = outcome.plan.action == "start" and outcome.plan.first_slot + group.slot == 0
        has_other_hosts = self.options.max_nodes > 1 and not is_loopback(group.master_address)
        if is_first and has_other_hosts and self.options.store.secret_file is None:
            log.warning("this run has no secret, so %s. For the next one, %s", NO_SECRET, MAKE_SECRET)
        self._folder.renew()
        self._write_context(outcome.plan, group)
        env = self._worker_env(outcome.plan, group)
        os.environ.update(env)
        if outcome.plan.group is not None:
            env |= self._extensions.replica_env(self._loop.context.me.address, outcome.plan.group)
        self._loop.begin(outcome.plan, group.slot, env)

    def _worker_env(self, plan: Plan, group: FormedGroup) -> dict[str, str]:
        step, recoveries = str(plan.recovery_step), str(group.generation - 1)
        attached = {"LM_RESILIENCY_TORCHRUN_ADAPTER_ATTACHED": "1"} if self._loop.context.attach else {}
        return attached | {
            "LMRES_RUN_ID": self.options.run_id,
            "LMRES_NODE_ID": self.node_id,
            "LMRES_GENERATION": str(group.generation),
            "LMRES_SLOT": str(plan.first_slot + group.slot),
            "LMRES_RESUME_STEP": step,
            "LMRES_STATE_DIR": str(self.state_dir),
            "LMRES_RESTART_CONTEXT": str(self.context_path),
            "LM_RESILIENCY_TORCHRUN_CHECKPOINT_STEP": step,
            "LM_RESILIENCY_TORCHRUN_RUN_ID": self.options.run_id,
            "LM_RESILIENCY_TORCHRUN_NODE_ID": self.node_id,
            "LM_RESILIENCY_TORCHRUN_RESTART_CONTEXT": str(self.context_path),
            "LM_RESILIENCY_TORCHRUN_EXPECTED_GENERATION": recoveries,  # LM Resiliency counts from 0
            "LM_RESILIENCY_GENERATION": recoveries,
        }

    def _write_context(self, plan: Plan, group: FormedGroup) -> None:
        body = {"run_id": self.options.run_id, "node_id": self.node_id, "slot": group.slot, **to_plain(plan)}
        for holder in (body, *body["active"]):  # a replica's plan counts its slots from 0
            holder["slot"] += plan.first_slot
        body["recovery_source"] = {str(plan.first_slot + int(n)): name for n, name in plan.recovery_source.items()}
        try:
            self.context_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_private_json(self.context_path, body)
        except (OSError, ConfigError) as error:
            log.warning("the restart context can not be written, the workers start without it: %s", error)
            with contextlib.suppress(OSError):
                self.context_path.unlink()  # workers would take an old file for the current one

    def _blame_unseen_restart(self) -> None:
        """Report a restart by torch itself as a failure.

        torch does so when the workers are functions instead of a command, because lmres does not start those.
        """
        outcome, generation = self._loop.outcome, self._loop.workers.generation
        if outcome is None or outcome.plan is None or generation == 0 or outcome.plan.generation != generation:
            return
        if outcome.order(StopWorkers) is not None or outcome.end is not None:
            return
        context = self._loop.context
        cause = context.cause("process_crash", "torch found a failed worker and restarts the group")
        rank = context.first_rank(outcome.plan) + (outcome.slot or 0) * context.local_world_size
        self._loop.workers.faults.add(replace(cause, rank=rank, local_rank=0))

    def _unkillable_end(self) -> End:
        pids = ", ".join(map(str, self._loop.workers.unkillable))
        reason = f"worker processes on this node can not be killed (pid {pids}), so the node is unfit"
        plan = self._loop.outcome.plan if self._loop.outcome is not None else None  # may be newer than the workers
        cause = self._loop.context.cause("node_unhealthy", reason)
        self._loop.workers.faults.add(cause, generation=plan.generation if plan is not None else None, fit=False)
        return End(exit_code=int(ExitCode.QUARANTINED), reason=reason)
