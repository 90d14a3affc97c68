"""A real S3 server on loopback, SeaweedFS, and an environment in which no client asks any other address."""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from lmres.drill.cluster import free_port, wait_until
from lmres.gemini.files.bucket.storage import get_client

KEY, SECRET = "test-access-key", "test-secret-0123456789"


def environment(port: int) -> dict[str, str]:
    return {
        "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "no_proxy": "127.0.0.1,localhost",
    }


@contextlib.contextmanager
def logged_in(variables: Mapping[str, str]) -> Iterator[None]:
    """Let this process and its children use these variables, and none of the user's own logins."""
    with pytest.MonkeyPatch.context() as patch:
        for name in list(os.environ):
            if name.startswith(("AWS_", "AZURE_", "GOOGLE_", "FSSPEC_")):
                patch.delenv(name)
        for name, value in variables.items():
            patch.setenv(name, value)
        get_client.cache_clear()
        try:
            yield
        finally:
            get_client.cache_clear()


class S3Server:
    """Keeps its objects in ``folder``, also across ``kill`` and ``start``. ``options``: more flags for it."""

    def __init__(self, folder: Path, *options: str) -> None:
        program = shutil.which("weed")
        if program is None:
            pytest.skip("no weed binary here: install seaweedfs, for example from conda-forge")
        self.port = free_port()
        self.environment = environment(self.port)
        self.log = folder / "log"
        named = ["master.port", "volume.port", "filer.port"]
        ports = {name: free_port() for name in (*named, *(f"{name}.grpc" for name in (*named, "s3.port")))}
        self._ports = [self.port, *ports.values()]
        self._command = [
            *(program, "server", "-s3", f"-dir={folder}", f"-s3.config={folder}/s3.json", f"-s3.port={self.port}"),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false", "-s3.port.iceberg=0"),
            *("-master.electionTimeout=1s", "-volume.max=1000", "-volume.minFreeSpace=0"),
            *(f"-{name}={port}" for name, port in ports.items()),
            *options,
        ]
        self._process: subprocess.Popen[bytes] | None = None
        self._client: Any = None
        self.is_healthy = False

    def start(self, *, is_full: bool = False) -> None:
        """Start the server anew, and return when it is ready. ``is_full``: its disk has too little room."""
        self.kill()
        login = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
        self.log.with_name("s3.json").write_text(json.dumps({"identities": [login]}))
        command = [*self._command, *["-volume.minFreeSpace=1000TiB"] * is_full]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.log.parent)

        def is_ready() -> bool:
            assert self._process is not None and self._process.poll() is None, self.log.read_text()[-2000:]
            with contextlib.suppress(Exception):  # whatever a server answers while it starts
                if is_full:
                    return bool(self.client.get_object(Bucket="bucket", Key="ready")["Body"].read())
                if not self.client.list_buckets()["Buckets"]:
                    self.client.create_bucket(Bucket="bucket")
                return bool(self.client.put_object(Bucket="bucket", Key="ready", Body=bytes(5000)))
            return False

        wait_until("the S3 server", is_ready, 120)
        self.is_healthy = not is_full

    def warm_up(self) -> None:
        """Wait until writes are fast. After its first object, a new server holds them for about 15 s."""

        def takes_objects() -> bool:
            with contextlib.suppress(Exception):
                return bool(self.client.put_object(Bucket="bucket", Key="warm", Body=bytes(5000)))
            return False

        wait_until("the S3 server's warm-up", takes_objects, 120)

    def kill(self) -> None:
        self.is_healthy = False
        if self._process is not None:
            self._process.kill()
            self._process.wait(30)
            for port in self._ports:
                with contextlib.suppress(OSError):  # if it is taken already, the next start says so
                    free_port(port)  # keeps it for that start
                for left in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):  # there, whatever TMPDIR is
                    left.unlink(missing_ok=True)

    @property
    def client(self) -> Any:
        """A client of botocore, to look at the server without lmres."""
        import botocore.config
        import botocore.session

        if self._client is None:
            with logged_in(self.environment):
                config = botocore.config.Config(retries={"total_max_attempts": 1})
                self._client = botocore.session.Session().create_client("s3", config=config)
        return self._client

    def directory(self) -> str:
        """Return the URL of a new directory."""
        return f"s3://bucket/{secrets.token_hex(4)}"


@contextlib.contextmanager
def running_s3(folder: Path, *options: str) -> Iterator[S3Server]:
    """Yield a server with the bucket ``bucket``. Meanwhile this process and its children are logged in to it."""
    server = S3Server(folder, *options)
    try:
        server.start()
        with logged_in(server.environment):
            yield server
    finally:
        server.kill()


@pytest.fixture(name="server", scope="module")
def fixture_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """An S3 server for all tests of the module that imports this."""
    with running_s3(tmp_path_factory.mktemp("s3")) as running:
        running.warm_up()
        yield running
