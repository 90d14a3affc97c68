"""Credentials and the model stay with their owner: in files, in messages, and on the network."""

import json
import shlex
from pathlib import Path

from tests.e2e.kit.other_user import as_other_user
from tests.e2e.kit.separate_hosts import HOME, PROGRAM, SHARED, separate_hosts
from tests.e2e.kit.traffic import encodings_of, recorded_traffic

WEBHOOK = """
import http.server

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        with open("posted", "ab") as file:
            file.write(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.end_headers()

http.server.HTTPServer(("", 8080), Handler).serve_forever()
"""
FILES = {
    "webhook.py": WEBHOOK,
    "config.json": json.dumps({"password": "PLANTED-configuration"}),
    "policy.yaml": "schema_version: 1\nobserve.webhook: http://chat:8080/\n",
}
LINE = (
    f"lmres run --id mine --policy policy.yaml --checkpoints {SHARED}/files -- torchrun --nnodes=2 --node-rank={{}}"
    " --master-addr=host{} --tee=3 --log-dir=logs train.py --api-token PLANTED-argument"
)


def test_planted_tokens_are_in_no_file_message_or_packet(tmp_path):
    """The second job runs on new hosts, so only the checkpoint directory's secret opens the loop's token."""
    program = PROGRAM.with_name("with_tokens.py")
    with separate_hosts(tmp_path, program=program, files=FILES, is_shared=True) as site, recorded_traffic(site) as sent:
        chat = site.add("chat")
        chat.run("python webhook.py")

        def start(first):
            hosts = [site.add(f"host{first + rank}") for rank in range(2)]
            umask = "bash -c 'umask 022; exec \"$@\"' -"
            lines = [f"{umask} {LINE.format(rank, first)}" for rank in range(2)]
            return hosts, [
                host.run(line, DATA_TOKEN="PLANTED-environment") for host, line in zip(hosts, lines, strict=True)
            ]

        hosts, jobs = start(0)
        site.wait("a safe snapshot", lambda: any("the run is protected" in job.log for job in jobs))
        hosts[0].path("fail").touch()
        assert site.wait("a recovery", lambda: site.events("recovery_completed"))[0]["level"] == "exact"
        outputs = {name: hosts[1].sh(f"lmres {name} --json").encode() for name in ("status", "incidents")}
        site.wait("the message", lambda: chat.path("posted").exists() and b"403" in chat.path("posted").read_bytes())
        hosts[0].sh("lmres stop --wait")
        for job in jobs:
            job.wait_exit()

        next_hosts, next_jobs = start(2)
        last_step = int(jobs[0].find(r"step (\d+) with")[-1])
        next_jobs[0].wait_for(f"step {last_step + 25} with")
        assert not next_hosts[0].events("resume_degraded") and not next_hosts[0].events("fault_detected")

        other_user = shlex.join(as_other_user(hosts[0].path("/tmp/stranger"), seen_as=Path("/tmp/stranger")))
        export = f"lmres checkpoints export {SHARED}/files --format dcp --to"
        assert "exit 0" not in hosts[0].sh(f"{other_user} {export} model 2>&1 && echo exit 0", check=False)
        hosts[0].sh(f"{export} model")

        own = [site.shared, *(host.path(top) for host in hosts for top in ("/tmp", "/var/tmp", HOME))]
        outputs |= {str(path): path.read_bytes() for top in own for path in top.rglob("*") if path.is_file()}
        outputs["webhook"] = chat.path("posted").read_bytes()
        outputs["log"] = "\n".join(line for job in jobs for line in job.find(r"^\[?lmres.*")).encode()
    outputs["network"] = sent
    assert b"403 for url" in outputs["incidents"] and b"with [redacted]" in outputs["incidents"]
    assert [name for name, data in outputs.items() if any(form in data for form in encodings_of(b"PLANTED-"))] == []
