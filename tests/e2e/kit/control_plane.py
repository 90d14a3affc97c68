"""The API server and the controllers of Kubernetes, on the loopback address. There is no scheduler and no kubelet.

Needs etcd, openssl, kube-apiserver and kube-controller-manager (conda-forge: kubernetes-server).
"""

from __future__ import annotations

import contextlib
import json
import secrets
import shutil
import ssl
import subprocess
import urllib.error
import urllib.request
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.kit.cluster import free_port, wait_until

PROGRAMS = ("etcd", "openssl", "kube-apiserver", "kube-controller-manager")


@dataclass
class Api:
    url: str
    token: str
    certificate: Path

    def ask(self, method: str, path: str, body: Any = None) -> Any:
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        request = urllib.request.Request(self.url + path, body and json.dumps(body).encode(), headers, method=method)
        secure = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=self.certificate))
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({}), secure).open(
                request, timeout=30
            ) as reply:
                return json.load(reply)
        except urllib.error.HTTPError as error:
            raise OSError(f"{method} {path}: {error.read().decode()}") from error

    def has(self, path: str) -> bool:
        with contextlib.suppress(OSError):
            return bool(self.ask("GET", path))
        return False


@contextlib.contextmanager
def control_plane(folder: Path) -> Iterator[Api]:
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        pytest.skip(f"no {', '.join(missing)} here: conda-forge has etcd and kubernetes-server")
    key, certificate, tokens, config = (folder / name for name in ("key", "certificate", "tokens", "config"))
    sign = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*sign.split(), "-keyout", key, "-out", certificate], capture_output=True, timeout=60, check=True)
    port, etcd, peer = free_port(), *(f"http://127.0.0.1:{free_port()}" for _ in range(2))
    api = Api(f"https://127.0.0.1:{port}", secrets.token_hex(), certificate)
    tokens.write_text(f"{api.token},admin,admin,system:masters\n")
    access = {
        "clusters": [{"name": "test", "cluster": {"server": api.url, "certificate-authority": str(certificate)}}],
        "users": [{"name": "test", "user": {"token": api.token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "current-context": "test",
    }
    config.write_text(json.dumps(access))
    with contextlib.ExitStack() as started:

        def start(program: str, **options: object) -> None:
            words = [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]
            with (folder / f"{program}.log").open("wb") as log:
                process = subprocess.Popen([program, *words], stdout=log, stderr=log)
            started.callback(process.wait, 30)
            started.callback(process.kill)

        start(
            "etcd", data_dir=folder / "etcd", listen_client_urls=etcd, advertise_client_urls=etcd, listen_peer_urls=peer
        )
        start(
            "kube-apiserver",
            etcd_servers=etcd,
            bind_address="127.0.0.1",
            advertise_address="127.0.0.1",
            endpoint_reconciler_type="none",
            secure_port=port,
            tls_cert_file=certificate,
            tls_private_key_file=key,
            token_auth_file=tokens,
            authorization_mode="RBAC",
            service_account_issuer=api.url,
            service_account_key_file=key,
            service_account_signing_key_file=key,
        )
        wait_until(f"the API server (logs: {folder})", lambda: api.has("/api/v1/namespaces/default"))
        start(
            "kube-controller-manager",
            kubeconfig=config,
            controllers="job,serviceaccount",
            leader_elect="false",
            secure_port=0,
            kube_api_qps=500,
        )
        wait_until(
            f"the controllers (logs: {folder})", lambda: api.has("/api/v1/namespaces/default/serviceaccounts/default")
        )
        yield api
