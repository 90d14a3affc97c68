"""The Job of the recipe for Kubernetes under the real Job controller. The test plays the kubelet."""

import copy
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.e2e.kit.cluster import wait_until
from tests.e2e.kit.control_plane import Api, control_plane
from tests.support.kubernetes_kit import POD_ENDS, manifests

CORE, BATCH = "/api/v1/namespaces/default", "/apis/batch/v1/namespaces/default"
RBAC = "/apis/rbac.authorization.k8s.io/v1/namespaces/default"
STRICT = "?fieldValidation=Strict"
DISRUPTED = {"type": "DisruptionTarget", "status": "True"}


@dataclass
class Job:
    """The recipe's Job with two pods, which run on hosts that do not exist. The second pod is the one that ends."""

    api: Api
    name: str

    def __post_init__(self) -> None:
        spec = copy.deepcopy(manifests("jobset.yaml")["JobSet"]["spec"]["replicatedJobs"][0]["template"]["spec"])
        spec |= {"parallelism": 2, "completions": 2}
        spec["template"]["spec"] |= {"nodeName": "host", "terminationGracePeriodSeconds": 1}
        self.api.ask("POST", f"{BATCH}/jobs{STRICT}", {"metadata": {"name": self.name}, "spec": spec})

    def pods(self) -> list[str]:
        found = self.api.ask("GET", f"{CORE}/pods?labelSelector=job-name%3D{self.name}")["items"]
        return sorted(pod["metadata"]["name"] for pod in found)

    def run(self) -> None:
        self.first, self.second = wait_until(f"the pods of {self.name}", lambda: (p := self.pods())[1:] and p)
        for pod in (self.first, self.second):
            self.report(pod, phase="Running")

    def report(self, pod: str, **status: Any) -> None:
        self.api.ask("PATCH", f"{CORE}/pods/{pod}/status", {"status": status})

    def end(self, pod: str, code: int, *, is_disrupted: bool = False) -> None:
        container = {"name": "node", "state": {"terminated": {"exitCode": code}}}
        conditions = [DISRUPTED] * is_disrupted
        self.report(pod, phase="Failed" if code else "Succeeded", containerStatuses=[container], conditions=conditions)

    def lose_host(self) -> None:
        self.report(self.second, conditions=[DISRUPTED])
        self.api.ask("DELETE", f"{CORE}/pods/{self.second}")

    def conditions(self) -> dict[str, str]:
        status = self.api.ask("GET", f"{BATCH}/jobs/{self.name}")["status"]
        return {each["type"]: each["reason"] for each in status.get("conditions", ()) if each["status"] == "True"}

    def reaction(self) -> str | None:
        """Return the reason for which the Job ends, or ``replaced``. None: it has done nothing yet."""
        if {*self.pods()} - {self.first, self.second}:
            return "replaced"
        return next(iter(self.conditions().values()), None)


def remove_lost_pods(api: Api, folder: Path) -> str:
    """Run the container of ``lost-pods.yaml`` once, with the rights of its account."""
    found = manifests("lost-pods.yaml")
    for kind, group in {"ServiceAccount": CORE, "Role": RBAC, "RoleBinding": RBAC, "CronJob": BATCH}.items():
        api.ask("POST", f"{group}/{kind.lower()}s{STRICT}", found[kind])
    pod = found["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    token = api.ask("POST", f"{CORE}/serviceaccounts/{pod['serviceAccountName']}/token", {"spec": {}})
    (folder / "token").write_text(token["status"]["token"])
    (folder / "namespace").write_text("default")
    (container,) = pod["containers"]
    env = {each["name"]: each["value"] for each in container["env"]}
    env |= {"API": api.url, "ACCOUNT": str(folder), "SSL_CERT_FILE": str(api.certificate), "LATE_S": "0"}
    command = [sys.executable, *container["command"][1:]]
    return subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, timeout=120, check=True).stdout


def test_the_job_controller_does_what_the_recipe_says(tmp_path: Path) -> None:
    """All cases run side by side, because the controller waits 10 s before it replaces a pod."""
    with control_plane(tmp_path) as api:
        jobs = {end: Job(api, f"end-{number}") for number, end in enumerate(POD_ENDS)}
        lost, forced, without_store, suspended = others = [Job(api, n) for n in ("lost", "forced", "store", "paused")]
        for job in (*jobs.values(), *others):
            job.run()
        for job in (lost, forced, without_store):
            job.lose_host()
        api.ask("DELETE", f"{CORE}/pods/{forced.second}", {"gracePeriodSeconds": 0})
        without_store.end(without_store.first, 75)
        api.ask("PATCH", f"{BATCH}/jobs/{suspended.name}", {"spec": {"suspend": True}})
        for end, job in jobs.items():
            job.end(job.second, end.code, is_disrupted=end.is_disrupted)

        found = {end: wait_until(f"a reaction to {end}", job.reaction) for end, job in jobs.items()}
        assert found == {end: end.job for end in POD_ENDS}
        assert (lost.reaction(), forced.reaction()) == (None, None), "a pod without a kubelet is not replaced"
        assert without_store.conditions().keys() == {"FailureTarget"}, "and JobSet waits for the condition Failed"

        for pod in (suspended.first, suspended.second):
            suspended.end(pod, 75)  # if the signals come far apart
        removed = remove_lost_pods(api, tmp_path)
        assert lost.second in removed and lost.first not in removed
        assert [wait_until(f"a new pod of {job.name}", job.reaction) for job in (lost, forced)] == ["replaced"] * 2
        wait_until("the Job fails", lambda: "Failed" in without_store.conditions())
        assert without_store.conditions()["Failed"] == "MaxFailedIndexesExceeded"
        assert suspended.conditions().keys() == {"Suspended"}
