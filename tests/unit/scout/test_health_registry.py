"""The registry of health checks, and the README's recipe for adding a check."""

import json
import pkgutil
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest

from lmres import scout
from lmres.errors import ConfigError
from lmres.policy import health_checks, parse_policy
from lmres.policy.schema import HealthPolicy
from lmres.scout.health.probes import checks, readers, run
from lmres.scout.health.probes.health_check import CheckedHost, HealthCheck
from lmres.scout.health.rules import Reading

# Runs in a new interpreter, with the recipe's two files laid over the package.
RECIPE_PROGRAM = """
import importlib.util, json, shutil, sys
from types import SimpleNamespace

spec = importlib.util.spec_from_file_location("lmres.policy.health_checks", f"{sys.argv[1]}/health_checks.py")
sys.modules[spec.name] = importlib.util.module_from_spec(spec)
spec.loader.exec_module(sys.modules[spec.name])

from lmres.scout.health.probes import checks
checks.__path__.append(sys.argv[1])

from lmres.cli.doctor import host
from lmres.policy import parse_policy, policy_schema

host.network.route_address = lambda family: "127.0.0.1"
shutil.disk_usage = lambda path: SimpleNamespace(free=0)
policy = parse_policy("{schema_version: 1, detection.health.checks: [shm]}", source="test")
print(json.dumps({
    "schema": policy_schema()["$defs"]["HealthPolicy"]["properties"]["checks"],
    "by_default": list(host.check_health(None)),
    "opted_in": {name: [result.status, result.advice] for name, result in host.check_health(policy).items()},
}))
"""


def test_every_check_module_is_registered() -> None:
    modules = {module.name for module in pkgutil.iter_modules(checks.__path__)}
    assert modules == set(health_checks.HEALTH_CHECKS)


def test_default_checks_are_unchanged() -> None:
    """Another default affects every user, and even another order changes the policy digest that agents compare."""
    assert HealthPolicy().checks == ("memory", "disk", "cpu", "gpu", "network")


@pytest.mark.parametrize(
    ("policy", "expected"),
    [
        (HealthPolicy(checks=()), []),
        (HealthPolicy(checks=(), command="true"), ["command"]),
        (HealthPolicy(checks=("network",)), ["network", "rdma"]),
        (HealthPolicy(), ["memory", "disk", "cpu", "gpu", "network", "rdma"]),
    ],
)
def test_policy_selects_checks(
    policy: HealthPolicy, expected: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "mlx5_0").mkdir()
    monkeypatch.setattr(readers, "RDMA_DEVICES", tmp_path)
    enabled = {name for name, check_class in run.CHECK_CLASSES.items() if check_class.is_enabled(policy)}
    assert enabled == {"kernel", "clock", *expected}


def test_policy_rejects_implicit_checks() -> None:
    with pytest.raises(ConfigError, match="allowed: a list of"):
        parse_policy("{schema_version: 1, detection.health.checks: [rdma]}", source="test")


def test_every_check_reports_under_its_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mlx5_0").mkdir()
    monkeypatch.setattr(readers, "RDMA_DEVICES", tmp_path)
    policy = HealthPolicy(checks=health_checks.SELECTABLE_CHECKS, command="true")
    readings = run.run_checks_once(
        policy, CheckedHost(folder=tmp_path, address=lambda: "127.0.0.1"), sample_interval_s=0
    )
    assert {reading.check for reading in readings} == set(health_checks.HEALTH_CHECKS)
    assert not [reading for reading in readings if "the check itself failed" in reading.summary]


@pytest.mark.parametrize(
    ("attributes", "message"),
    [
        ({"name": "example"}, "has no advice"),
        ({"name": "example", "advice": ""}, "has no advice"),
        ({"name": "typo", "advice": "reboot"}, "exactly one HealthCheck subclass with name = 'example'"),
    ],
)
def test_incomplete_check_is_rejected(
    attributes: dict[str, str], message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = ModuleType(f"{checks.__name__}.example")
    module.ExampleCheck = type("ExampleCheck", (HealthCheck,), attributes)
    monkeypatch.setitem(sys.modules, module.__name__, module)
    with pytest.raises(TypeError, match=message):
        run.load_check_class("example")


@pytest.mark.parametrize("blocking", [False, True])
def test_doctor_samples_counters_twice(blocking: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    samples = iter(["first", "second"])

    class CounterCheck(HealthCheck):
        name = "counter"
        may_block = blocking
        compares_samples = True

        def read(self) -> Reading:
            return Reading(check=self.name, summary=next(samples))

    monkeypatch.setattr(run, "CHECK_CLASSES", {"counter": CounterCheck})
    host = CheckedHost(folder=tmp_path, address=lambda: "")
    (reading,) = run.run_checks_once(HealthPolicy(checks=("counter",)), host, sample_interval_s=0)
    assert reading.summary == "second"


@pytest.mark.slow
def test_readme_recipe_adds_an_opt_in_check(tmp_path: Path) -> None:
    readme = Path(scout.__file__).with_name("README.md").read_text()
    recipe = readme.partition("## Add a health check")[2]
    check_source, registry_line = re.findall(r"```python\n(.*?)```", recipe, re.DOTALL)[:2]
    registry_source = Path(health_checks.__file__).read_text()
    (tmp_path / "shm.py").write_text(check_source)
    (tmp_path / "health_checks.py").write_text(registry_source.replace("\n}\n", f"\n{registry_line}}}\n", 1))

    output = json.loads(subprocess.check_output([sys.executable, "-c", RECIPE_PROGRAM, tmp_path], timeout=120))

    assert '"shm"' in json.dumps(output["schema"]["items"])
    assert "shm" not in output["schema"]["default"]
    assert "health_shm" not in output["by_default"]
    assert output["opted_in"] == {"health_shm": ["fail", "delete unused files in /dev/shm"]}
