"""``lmres update``: switch a running job to the program's files on disk, and optionally to new arguments."""

import argparse
from dataclasses import asdict

from lmres.cli.command import positive_duration
from lmres.cli.output import CommandOutput
from lmres.cli.requests import resolve_reason
from lmres.cli.run_selection import add_run_options, select_run
from lmres.cli.text import bullet_section, output_width, sanitize, wrap
from lmres.errors import ConfigError
from lmres.observer.client import Observer
from lmres.observer.updates import UpdateResult, update
from lmres.policy.messages import format_value


def configure(parser: argparse.ArgumentParser) -> None:
    parse_seconds = positive_duration(86_400, "seconds")
    parser.add_argument("--dry-run", action="store_true", help="only list and compile the changed files")
    parser.add_argument(
        "--same", action="store_true", help="for refactorings: roll back unless repeated steps give the same results"
    )
    parser.add_argument(
        "--allow-state-loss",
        action="store_true",
        help="keep the update even if it discards state, for example that of an optimizer whose class has changed",
    )
    parser.add_argument(
        "--wait",
        metavar="SECONDS",
        default=900.0,
        type=parse_seconds,
        help="how long to wait for the result (default: 900 s); an update that has started continues afterwards",
    )
    parser.add_argument(
        "--step-timeout",
        metavar="SECONDS",
        type=parse_seconds,
        help="roll back if the new code completes no step for this long (default: from the times of the running code)",
    )
    parser.add_argument("--reason", metavar="TEXT", help="reason to record with the request")
    add_run_options(parser)
    parser.add_argument(
        "program_arguments",
        metavar="-- ARGUMENTS",
        nargs=argparse.REMAINDER,
        help="replace all arguments that follow the program's name (default: keep them)",
    )


def execute(arguments: argparse.Namespace, output: CommandOutput) -> int:
    program_arguments = _parse_program_arguments(arguments.program_arguments)
    reason = resolve_reason(arguments.reason, "update")
    with Observer(select_run(arguments)) as observer:
        result = update(
            observer,
            reason,
            arguments.wait,
            arguments=program_arguments,
            same=arguments.same,
            allow_state_loss=arguments.allow_state_loss,
            dry_run=arguments.dry_run,
            step_timeout_s=arguments.step_timeout,
        )
    output.emit(asdict(result), render_result(result, output_width()))
    return 0 if result.succeeded else 1


def _parse_program_arguments(remainder: list[str]) -> list[str] | None:
    """Return the arguments after ``--``, or None if there is no ``--``.

    Raises:
        ConfigError: If there are arguments without ``--``, such as the name of an edited file.
    """
    if not remainder:
        return None
    if remainder[0] != "--":
        raise ConfigError(
            f"found the argument {format_value(remainder[0])}, but expected only options; lmres update finds the "
            "edited files itself, and new arguments for the program go after --"
        )
    return remainder[1:]


def render_result(result: UpdateResult, width: int) -> str:
    """Format the outcome of an update, with its files, its settings and its error."""
    lines = wrap(result.message, width=width)
    lines += bullet_section("changed files", result.changed, width)
    lines += bullet_section("settings that took effect", result.applied, width)
    lines += bullet_section("settings that did NOT take effect", result.overridden, width)
    lines += bullet_section("state that was not restored", result.not_restored, width)
    if result.error_lines:
        lines += ["", "error"]
        lines += [f"| {sanitize(line.rstrip())}" for line in result.error_lines]
    return "\n".join(lines)
