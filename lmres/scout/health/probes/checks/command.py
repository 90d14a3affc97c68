"""Health check that runs the user's ``detection.health.command``."""

from lmres.policy.schema import HealthPolicy
from lmres.scout.health import rules
from lmres.scout.health.probes.health_check import CheckContext, HealthCheck
from lmres.scout.health.probes.site_command import SiteCommand
from lmres.scout.health.rules import Reading


class CommandCheck(HealthCheck):
    """Fails if the command exits with a nonzero code."""

    name = "command"
    advice = "see what your own check reports (detection.health.command)"
    may_block = True

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        command = context.policy.command
        assert command is not None
        host = context.host
        self._command = SiteCommand(command, context.timeout_s, host.environ, host.on_spawn, host.on_exit)

    @classmethod
    def is_enabled(cls, policy: HealthPolicy) -> bool:
        return policy.command is not None

    @property
    def timeout_s(self) -> float:
        # ``SiteCommand`` must time out first, because only its timeout kills the command.
        return self.context.timeout_s * 1.5

    def read(self) -> Reading:
        exit_code, output = self._command.run()
        return rules.evaluate_command(exit_code, output)

    def stop(self) -> None:
        self._command.close()
