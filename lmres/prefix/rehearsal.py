"""Cut a launch of ``lmres rehearse`` off from what a real job would reach: its store, hosts and webhook."""

from dataclasses import replace
from pathlib import Path

from lmres.errors import ConfigError
from lmres.policy.load import read_policy
from lmres.policy.schema import Policy, policy_to_yaml
from lmres.prefix.choice import policy_file_of
from lmres.prefix.command import LaunchCommand
from lmres.prefix.reports import RunRequest


def isolate(request: RunRequest, command: LaunchCommand, folder: Path) -> tuple[RunRequest, LaunchCommand]:
    """Return the options for a run on this host alone, whose policy and state directory are in ``folder``.

    Raises:
        ConfigError: If the launch needs several hosts, or its policy rules out the comparison.
    """
    if command.nodes is not None and command.nodes[0] > 1:
        raise ConfigError(
            f"the command needs {command.nodes[0]} hosts, but a rehearsal uses only this one; give torchrun --nnodes=1"
        )
    policy_path = folder / "policy.yaml"
    policy_path.write_text(policy_to_yaml(_adapt(read_policy(policy_file_of(request, command)))), encoding="utf-8")
    alone = replace(
        command,
        nodes=(1, 1),
        backend="c10d",
        endpoint="",
        conf={"state_dir": str(folder / "state")},
        restarts=0,  # which stands for the default, as many as a rehearsal needs
        node_rank=None,
        is_master=False,
    )
    return replace(request, policy=str(policy_path)), alone


def _adapt(policy: Policy) -> Policy:
    if policy.mode == "quorum":
        raise ConfigError(
            "the policy has 'mode: quorum', in which a fault leaves out batches by design, so that no two runs can be"
            " compared. Rehearse with 'mode: restart', or run 'lmres rehearse' without a command beside a running job"
        )
    if not policy.checkpoint.enabled:
        raise ConfigError("the policy has 'checkpoint.enabled: false', so there is no resume to rehearse; remove that")
    return replace(
        policy,
        checkpoint=replace(policy.checkpoint, durable=replace(policy.checkpoint.durable, directory=None)),
        recovery=replace(policy.recovery, rehearse_at_step=None, wait_for_update_s=0),
        observe=replace(policy.observe, webhook=None, prometheus_port=0),
    )
