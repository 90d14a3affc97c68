"""``lmres doctor`` checks of the installation, and of the launch options that a recovery depends on.

torch registers plugins when its rendezvous package is imported, and only logs a warning if that fails. The plugin check
therefore queries torch's registry in the current interpreter, and diagnoses the cause if the plugin is missing.
"""

import re
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import metadata
from importlib.metadata import entry_points
from pathlib import Path

from lmres.cli.doctor.finding import CheckResult
from lmres.errors import ConfigError
from lmres.policy.load import load_policy, unsupported_reason
from lmres.policy.paths import local_path
from lmres.policy.schema import policy_digest
from lmres.rendezvous.options import BACKEND, parse_endpoint
from lmres.system.addresses import is_loopback_host
from lmres.system.auth import NO_SECRET, NO_SECRET_WARNING, make_secret_advice, read_secret
from lmres.system.user_secret import is_on_network_file_system, user_secret_file

MIN_TORCH = (2, 10)
_GROUP = "torchrun.handlers"
_INSTALL = f"install lmres into this Python; in its clone: {sys.executable} -m pip install -e ."


def check_torch() -> CheckResult:
    """Check that torch can be imported and is at least version ``MIN_TORCH``."""
    min_version = ".".join(map(str, MIN_TORCH))
    advice = f"install torch {min_version} or newer into {sys.executable}"
    try:
        import torch
    except Exception as error:  # a broken torch may raise any error
        return CheckResult("fail", f"torch cannot be imported: {error}", advice)
    version = str(torch.__version__)
    match = re.match(r"(\d+)\.(\d+)", version)
    if match is None or (int(match[1]), int(match[2])) < MIN_TORCH:
        return CheckResult("fail", f"found torch {version}, but lmres requires {min_version} or newer", advice)
    return CheckResult("ok", f"torch {version} in {sys.executable}")


def check_plugin() -> CheckResult:
    """Check that torch's rendezvous registry maps the lmres backend name to this package."""
    try:
        # This import makes torch register its plugins. torchrun uses the same registry.
        from torch.distributed.elastic.rendezvous import registry
    except Exception as error:
        advice = "install a torch with distributed support"
        return CheckResult("fail", f"torch's rendezvous package cannot be imported: {error}", advice)

    creator = getattr(registry.handler_registry, "_registry", {}).get(BACKEND)
    if creator is None:
        return _diagnose_missing_plugin()

    module = str(getattr(creator, "__module__", type(creator).__module__))
    if module.partition(".")[0] != "lmres":
        advice = f"uninstall the package that provides {module}"
        return CheckResult("fail", f"the backend {BACKEND} is registered by {module}, not by lmres", advice)
    return CheckResult("ok", f"torch uses {module} for the backend {BACKEND}")


def _diagnose_missing_plugin() -> CheckResult:
    entries = [entry for entry in entry_points(group=_GROUP) if entry.name == BACKEND]
    if not entries:
        return CheckResult("fail", f"no installed package has the entry point {_GROUP}: {BACKEND}", _INSTALL)

    try:
        get_creator = entries[0].load()
        get_creator()
    except Exception as error:
        summary = f"the plugin {entries[0].value} cannot be loaded: {type(error).__name__}: {error}"
        return CheckResult("fail", summary, "fix this error, or reinstall lmres; torchrun itself only logs a warning")
    return CheckResult("fail", "the plugin loads, but torch did not register it", _INSTALL)


def check_torchrun() -> CheckResult:
    """Check that the torchrun on PATH uses the current Python environment, where the plugin is installed."""
    advice = f"activate this environment, or launch with: {sys.executable} -m torch.distributed.run"
    script = shutil.which("torchrun")
    if script is None:
        return CheckResult("warn", "no torchrun on PATH", advice)
    interpreter = script_interpreter(Path(script))
    if interpreter is None:
        return CheckResult("warn", f"cannot determine which Python runs {script}", advice)
    # Do not resolve symlinks: the interpreters of two virtual environments may link to the same binary.
    if interpreter.parent != Path(sys.executable).parent:
        return CheckResult("fail", f"{script} runs {interpreter}, but lmres is installed in {sys.executable}", advice)
    return CheckResult("ok", f"{script} runs {interpreter}")


def script_interpreter(script: Path) -> Path | None:
    """Return the interpreter from a script's shebang or pip's shell wrapper, or None if it cannot be determined."""
    try:
        with script.open("rb") as file:
            head = file.read(1024).decode(errors="replace")
    except OSError:
        return None
    # If the path is too long for a shebang, pip writes a shell/Python polyglot: '''exec' "PATH" "$0" "$@"
    wrapped = re.match(r"#!/bin/sh\n'''exec' \"?([^\"\n]+?)\"? \"\$0\"", head)
    if wrapped:
        return Path(wrapped[1])
    shebang = re.match(r"#!\s*(\S+)(?:[ \t]+(\S+))?", head)
    if shebang is None:
        return None
    program = Path(shebang[1])
    if program.name == "env" and shebang[2]:
        resolved = shutil.which(shebang[2])
        return Path(resolved) if resolved else None
    return program if "python" in program.name else None


def check_max_restarts(max_restarts: int | None) -> CheckResult:
    """Check that ``--max-restarts`` allows a recovery. Each worker crash uses up one of its agent's restarts."""
    advice = "give --max-restarts 3 or more; the policy (recovery) limits restarts more precisely"
    if max_restarts is None:
        return CheckResult("skip", "--max-restarts not given; torchrun's default is 0", advice)
    if max_restarts <= 0:
        return CheckResult("warn", f"--max-restarts {max_restarts}: the first crash of a worker ends its agent", advice)
    return CheckResult("ok", f"--max-restarts {max_restarts}")


def is_loopback_endpoint(endpoint: str | None) -> bool:
    """Return whether all given endpoints are on loopback, so that no other host can reach them."""
    with suppress(ConfigError):  # the endpoint check reports what is wrong
        hosts = [parse_endpoint(part.strip())[0] for part in (endpoint or "").split(";") if part.strip()]
        return bool(hosts) and all(map(is_loopback_host, hosts))
    return False


def check_secret(file: str | None, endpoint: str | None, is_run_private: Callable[[], bool]) -> CheckResult:
    """Check that the secret file is valid, and warn if a run with this endpoint may not be private.

    Args:
        file: The value of ``secret_file``, if it is given.
        endpoint: The store's endpoint, if it is given.
        is_run_private: Returns whether the selected run is live and private. Its agents may have found their secret
            without ``secret_file``.
    """
    if file is not None and file.lower() == NO_SECRET:
        return CheckResult("warn", f"secret_file is {NO_SECRET}, so {NO_SECRET_WARNING}", make_secret_advice())
    if file:
        try:
            read_secret(local_path(file, what="secret_file", to_read=True))
        except ConfigError as error:
            return CheckResult("fail", str(error), "correct the file, or secret_file in --rdzv-conf")
        return CheckResult("ok", f"{file} is private")
    if is_run_private():
        return CheckResult("ok", "the live run has a secret, and each of its hosts has proven that it knows it")

    try:
        user_file = user_secret_file()
    except ConfigError as error:
        return CheckResult("fail", str(error), "set XDG_STATE_HOME, or secret_file in --rdzv-conf")
    if is_loopback_endpoint(endpoint) or is_on_network_file_system(user_file):
        return CheckResult("ok", f"the run uses your secret, {user_file}")
    problem = (
        "no secret_file is set. While the run has a vacant place, an agent on another host can take it without a "
        "proof, and can then stop the run, and read or replace its state"
    )
    return CheckResult("warn", problem, make_secret_advice())


def check_policy(file: str | None) -> CheckResult:
    """Check that the policy file is valid, and that this installation supports its settings."""
    if file is None:
        return CheckResult("skip", "no policy given; give --policy FILE to check one")
    try:
        policy = load_policy(file)
    except ConfigError as error:
        return CheckResult("fail", str(error), "correct the file")
    problem = unsupported_reason(policy)
    if problem is not None:
        return CheckResult("fail", f"{file}: {problem}", "correct the file, or install what it needs")
    return CheckResult("ok", f"{file} is valid (digest {policy_digest(policy)[:12]})")


def check_frameworks() -> CheckResult:
    """List the installed training frameworks without importing them, and warn about untested versions."""
    try:
        from lmres.adapters.frameworks.builtin import FRAMEWORKS
        from lmres.adapters.spi.framework import release
    except ImportError as error:
        return CheckResult("fail", f"the framework adapters cannot be imported: {error}", "see the torch check")

    tested_ranges = {package: framework.versions for framework in FRAMEWORKS for package in framework.packages.values()}
    lines = []
    are_all_tested = True
    for package, (oldest, newest) in sorted(tested_ranges.items()):
        try:
            version = metadata.version(package)
        except metadata.PackageNotFoundError:
            continue
        if release(oldest) <= release(version) <= release(newest):
            lines.append(f"{package} {version}: tested")
        else:
            lines.append(f"{package} {version}: not tested (only {oldest} to {newest})")
            are_all_tested = False

    if are_all_tested:
        return CheckResult("ok", "\n".join(lines))
    return CheckResult(
        "warn", "\n".join(lines), "an untested version may still work; test a resume with: lmres rehearse"
    )
