"""Pods without Kubernetes: the containers of a JobSet's manifest, each on a host of its own.

A container is what the manifest says: its user, command, variables, volumes and a root file system that can only be
read. Its first process is the command. Needs root, iproute2 and bubblewrap.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.e2e.kit.hosts import Hosts
from tests.support.repository import ROOT

NOT_SHARED = ("dev", "proc", "tmp")


@dataclass
class Pods:
    """``job``: the only replicated job of the JobSet ``name``. ``image``: the working folder of its image. ``files``:
    what is in the volumes that all pods share, by the name of the volume or of its Secret."""

    name: str
    job: dict[str, Any]
    hosts: Hosts
    image: Path
    files: dict[str, Path]
    folder: Path
    _running: dict[int, subprocess.Popen[bytes]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if shutil.which("bwrap") is None:
            pytest.skip("no bwrap here: apt-get install bubblewrap")
        self.folder.mkdir()
        pods = {self._host(i): self.hosts.address(host) for i, host in enumerate(self.hosts.names)}
        names = "".join(f"{address} {pod}.{self.name}\n" for pod, address in pods.items())
        for pod, address in pods.items():  # its own short name is there too
            (self.folder / f"{pod}.hosts").write_text(f"127.0.0.1 localhost\n{names}{address} {pod}\n")

    def __enter__(self) -> Pods:
        return self

    def __exit__(self, *_: object) -> None:
        for pod in self._running.values():
            pod.kill()
            pod.wait(10)

    def _host(self, index: int) -> str:
        """Return the stable name of a pod, which JobSet's headless service resolves."""
        return f"{self.name}-{self.job['name']}-0-{index}"

    @property
    def _pod(self) -> dict[str, Any]:
        return dict(self.job["template"]["spec"]["template"]["spec"])

    def start(self) -> None:
        """Start all pods."""
        for index, host in enumerate(self.hosts.names):
            (container,) = self._pod["containers"]
            env = {e["name"]: e.get("value", host) for e in container["env"]}  # the only field that is read: nodeName
            env |= {"PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin", "PYTHONPATH": str(ROOT)}
            env["JOB_COMPLETION_INDEX"] = str(index)
            words = [*container["command"], *container["args"]]
            for name, value in env.items():
                words = [word.replace(f"$({name})", value) for word in words]
            command = [*self.hosts.prefix(host), "bwrap", *self._walls(index, container), "--clearenv"]
            command += [word for name, value in env.items() for word in ("--setenv", name, value)]
            with (self.folder / f"{index}.log").open("wb") as log:
                self._running[index] = subprocess.Popen(
                    [*command, *words], stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
                )

    def _walls(self, index: int, container: dict[str, Any]) -> list[str]:
        """Return what separates the container from the system: file systems, user, processes, name."""
        user, safe = self._pod["securityContext"], container["securityContext"]
        assert safe["readOnlyRootFilesystem"] and safe["capabilities"]["drop"] == ["ALL"]
        words = ["--die-with-parent", "--unshare-pid", "--as-pid-1", "--unshare-ipc", "--cap-drop", "ALL"]
        words += [word for name in safe["capabilities"]["add"] for word in ("--cap-add", f"CAP_{name}")]
        words += ["--unshare-user", "--uid", str(user["runAsUser"]), "--gid", str(user["runAsGroup"])]
        words += ["--unshare-uts", "--hostname", self._host(index), "--proc", "/proc", "--dev", "/dev"]
        for path in Path("/").iterdir():
            if path.is_symlink():
                words += ["--symlink", str(path.readlink()), str(path)]
            elif path.name not in NOT_SHARED:
                words += ["--ro-bind", str(path), str(path)]
        words += ["--ro-bind", str(self.folder / f"{self._host(index)}.hosts"), "/etc/hosts"]
        words += ["--ro-bind", str(self.image), "/image"]
        volumes = {volume["name"]: volume for volume in self._pod["volumes"]}
        for mount in container["volumeMounts"]:
            words += self._mount(volumes[mount["name"]], mount["mountPath"], index)
        for path in (ROOT, sys.prefix, sys.base_prefix):  # they may be in a folder that is replaced above
            words += ["--ro-bind", str(path), str(path)]
        return [*words, "--chdir", "/image", "--remount-ro", "/"]

    def _mount(self, volume: dict[str, Any], place: str, index: int) -> list[str]:
        if volume.get("emptyDir", {}).get("medium") == "Memory":
            return ["--tmpfs", place]
        if "emptyDir" in volume:
            folder = self.folder / f"{volume['name']}-{index}"
            folder.mkdir(exist_ok=True)
            return ["--bind", str(folder), place]
        if "secret" in volume:
            folder = self.files[volume["secret"]["secretName"]]
            for file in folder.iterdir():  # as the kubelet does for a pod with fsGroup
                file.chmod(volume["secret"]["defaultMode"] | 0o440)
            return ["--ro-bind", str(folder), place]
        return ["--ro-bind" if "configMap" in volume else "--bind", str(self.files[volume["name"]]), place]

    def log(self) -> str:
        """Return what the pods have printed since the last start."""
        return "\n".join(p.read_text(errors="replace") for p in sorted(self.folder.glob("*.log")))

    def delete(self, *indexes: int) -> list[int]:
        """Delete these pods as the kubelet does: SIGTERM to the first process. Wait for the end of all pods, at most
        for the grace period, and return their exit codes."""
        for index in indexes:
            first = pod_process(self._running[index].pid)
            if first is not None:
                first.terminate()
        codes = []
        for pod in self._running.values():
            try:
                codes.append(pod.wait(self._pod["terminationGracePeriodSeconds"]))
            except subprocess.TimeoutExpired:
                pod.kill()
                codes.append(pod.wait(10))
        self._running.clear()
        return codes


def pod_process(pid: int) -> psutil.Process | None:
    """Return the container's first process, given that of bwrap."""
    children = psutil.Process(pid).children()
    return children[0] if children else None
