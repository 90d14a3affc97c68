"""What rows share, started at its first use: nurseries, and the servers on loopback that programs send to."""

from __future__ import annotations

import importlib.util
import secrets
import shutil
import sys
import tempfile
import threading
from collections import defaultdict
from contextlib import ExitStack
from functools import cached_property
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from tests.contract.resume_kit import Nursery
from tests.corpus.effects import Left, left_in
from tests.corpus.row import Row
from tests.e2e.kit.forked import LAZY
from tests.e2e.kit.frameworks import nursery_with
from tests.support.s3_server import S3Server, running_s3

IMPORTS = (
    "lmres.adapters.bootstrap.assemble",
    "lmres.autoresume.attachment",
    *[LAZY] * bool(importlib.util.find_spec(LAZY)),
)
"""Each fork would spend half of its time on them."""


class Missing(Exception):
    """This machine or the simulated GPU lacks something that a row needs."""


def python_of(row: Row) -> Path:
    python = Path(sys.prefix, row.python, "bin", "python") if row.python else Path(sys.executable)
    if not python.exists():
        part = "trainers" if row.python == "trainers" else "corpus"
        raise Missing(f"needs the environment {row.python}, which tests/run.sh --release {part} builds")
    return python


class Bench(ExitStack):
    """For one thread. It keeps one nursery at a time, so rows with the same imports should follow each other.

    ``cache`` is a folder that keeps the clean runs on the simulated GPU, which all seeds share.
    """

    def __init__(self, cache: Path | None = None) -> None:
        super().__init__()
        self.cache = cache
        self._nurseries = self.enter_context(ExitStack())
        self._present: dict[tuple[Path, tuple[str, ...]], Nursery] = {}
        self._posts: dict[str, list[str]] = defaultdict(list)

    def nursery(self, row: Row) -> Nursery:
        key = python_of(row), row.imports
        if key not in self._present:
            self._nurseries.close()
            if row.python:
                nursery = self._nurseries.enter_context(nursery_with([*row.imports, *IMPORTS], key[0]))
            else:
                nursery = Nursery(modules=[*IMPORTS, *row.imports])
                self._nurseries.callback(nursery.close)
            self._present = {key: nursery}
        return self._present[key]

    def address(self, row: Row) -> dict[str, str]:
        """Return the variables that give a program a new place on its server."""
        if row.server == "http":
            return {"SERVER": f"http://127.0.0.1:{self._http.server_port}/{secrets.token_hex(4)}"}
        if row.server == "s3":
            return {**self._s3.environment, "BUCKET": self._s3.directory()}
        return {}

    def received(self, address: dict[str, str]) -> Left:
        """Return what the server has received at this place."""
        if "SERVER" in address:
            return {"the requests": list(self._posts[address["SERVER"].rpartition("/")[2]])}
        if "BUCKET" not in address:
            return {}
        client, prefix = self._s3.client, address["BUCKET"].removeprefix("s3://bucket/") + "/"
        versions = client.list_object_versions(Bucket="bucket", Prefix=prefix).get("Versions", [])
        names = sorted(each["Key"].removeprefix(prefix) for each in versions)
        objects = {f"object {n}": client.get_object(Bucket="bucket", Key=prefix + n)["Body"].read() for n in names}
        return {"the uploads": names, **left_in(objects)}

    @cached_property
    def _http(self) -> HTTPServer:
        posts = self._posts

        class Handler(BaseHTTPRequestHandler):
            timeout = 30

            def do_POST(self) -> None:
                posts[self.path[1:]].append(self.rfile.read(int(self.headers["Content-Length"])).decode())
                self.send_response(204)
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        server = self.enter_context(HTTPServer(("127.0.0.1", 0), Handler))
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        self.callback(thread.join, 30)
        self.callback(server.shutdown)
        return server

    @cached_property
    def _s3(self) -> S3Server:
        if shutil.which("weed") is None:
            raise Missing("needs the program weed: install seaweedfs, for example from conda-forge")
        folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="lmres-corpus-")))
        server = self.enter_context(running_s3(folder))
        # With versions, an upload counts even if it brings the same bytes again.
        server.client.put_bucket_versioning(Bucket="bucket", VersioningConfiguration={"Status": "Enabled"})
        return server
