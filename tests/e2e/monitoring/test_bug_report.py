"""``lmres report`` explains a live or an ended run, and holds none of its credentials."""

import json
import re
import shlex
import shutil
import tarfile
from pathlib import Path

from lmres.system.credential_marks import CredentialMarks
from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.prefixed import WAIT_S, Shell
from tests.e2e.kit.running import PROGRAMS
from tests.support.credential_forms import FORMS, HARMLESS
from tests.support.webhook_server import SECRET, chat

LINE = "lmres run --id mine --policy policy.yaml -- torchrun --standalone --tee=3 --log-dir=logs train.py"


def report(shell: Shell, name: str) -> dict[str, str]:
    """Write a report from a shell that lacks the job's variables, and return its files."""
    result = shell.ask(f"report --to {name}")
    assert result["run_id"] == "mine"
    assert (shell.folder / name).stat().st_mode & 0o077 == 0
    with tarfile.open(shell.folder / name) as archive:
        return {entry.name.partition("/")[2]: archive.extractfile(entry).read().decode() for entry in archive}


def test_a_report_has_the_cause_and_no_planted_token(tmp_path: Path) -> None:
    with Shell(tmp_path, is_forked=False) as shell:
        shutil.copy(PROGRAMS / "with_tokens.py", tmp_path / "train.py")
        (tmp_path / "config.json").write_text(json.dumps({"password": "PLANTED-configuration"}))
        (tmp_path / "policy.yaml").write_text(
            "schema_version: 1\ncheckpoint.interval_steps: 1\nobserve.webhook: http://127.0.0.1:9/PLANTED-webhook\n"
        )
        run = shell.start(f"{LINE} --api-token PLANTED-argument", DATA_TOKEN="PLANTED-environment")
        shell.wait_protected()
        (tmp_path / "fail").touch()
        wait_until("the recovery", lambda: shell.events("recovery_completed"), WAIT_S)
        live = report(shell, "live.tar.gz")
        shell.ask("stop")
        run.wait(WAIT_S)
        ended = report(shell, "ended.tar.gz")
        assert {"environment", "argument", "configuration", "loop"} <= {
            word.split("-")[1].rstrip(",") for word in shell.log.split() if word.startswith("PLANTED-")
        }

    assert json.loads(live["status.json"])["nodes"] and "status.json" not in ended
    assert re.search(r"^ok +secret +the live run has a secret", live["doctor.txt"], re.MULTILINE), live["doctor.txt"]
    assert "missing:" not in live["README.txt"] and "missing: the live status" in ended["README.txt"]
    for files in (live, ended):
        assert [name for name, text in files.items() if "PLANTED" in name + text] == []
        by_name = {name.rpartition("/")[2]: text for name, text in files.items()}
        for name in ("incidents.txt", "incidents.json", "events.jsonl", "agent.log", "output-1.log"):
            assert "403 for url" in by_name[name], name
        assert any("403 for url" in text for name, text in files.items() if name.endswith("stderr.log"))
        launch = json.loads(by_name["launch.json"])
        assert launch["policy"]["checkpoint"]["interval_steps"] == 1 and launch["workers_per_node"] == 1
        assert "train.py --api-token" in launch["command"] and launch["versions"]["torch"] in files["doctor.txt"]
        assert "torch==" in files["versions.txt"]


def test_credentials_of_real_tools_are_in_no_report_event_message_or_checkpoint(tmp_path: Path) -> None:
    settings = {form.name: form.value for form in FORMS if form.name} | HARMLESS
    options = [word for name, value in settings.items() if name.startswith("--") for word in (name, value)]
    variables = {name: value for name, value in settings.items() if not name.startswith("--")}
    lines = [form.value for form in FORMS if not form.name]
    with chat() as receiver, Shell(tmp_path, is_forked=False) as shell:
        shutil.copy(PROGRAMS / "quoting_settings.py", tmp_path / "train.py")
        (tmp_path / "names.txt").write_text("\n".join(settings))
        (tmp_path / "lines.txt").write_text("\n".join(lines))
        (tmp_path / "policy.yaml").write_text("schema_version: 1\ncheckpoint.interval_steps: 1\nobserve.webhook: $CHAT")
        line = LINE.replace(" -- ", " --checkpoints files -- ")
        run = shell.start(f"{line} {shlex.join(options)}", CHAT=receiver.url, **variables)
        shell.wait_protected()
        wait_until("the loop's copies", lambda: shell.ask("status")["step"] > 10, WAIT_S)
        # A worker that is killed cannot mark the credentials that only it has, so it has done so by now.
        assert CredentialMarks(tmp_path.glob("lmres-*")).find("set-by-the-program")
        (tmp_path / "fail").touch()
        wait_until("the recovery", lambda: shell.events("recovery_completed"), WAIT_S)
        wait_until("the message", lambda: "refused" in json.dumps(receiver.bodies), WAIT_S)
        shell.ask("stop")
        run.wait(WAIT_S)
        assert [event["level"] for event in shell.events("recovery_completed")] == ["exact"]
        assert all(form.secret in shell.log for form in FORMS)
        files = report(shell, "report.tar.gz")

    checkpoints = [path for path in (tmp_path / "files").rglob("*") if path.is_file()]
    places = {
        "report": "\n".join(files.values()),
        "events": "".join(path.read_text() for path in tmp_path.glob("lmres-*/events.jsonl")),
        "webhook": json.dumps(receiver.bodies),
        "checkpoints": "".join(path.read_text("latin-1") for path in checkpoints),
    }
    secrets = {form.tool: form.secret for form in FORMS} | {"the policy's webhook": SECRET}
    leaks = {place: [tool for tool, secret in secrets.items() if secret in text] for place, text in places.items()}
    assert not any(leaks.values()), json.dumps(leaks, indent=1)
    assert all("using " in text for text in places.values())
    assert [value for value in HARMLESS.values() if f"using {value}" not in places["report"]] == []
