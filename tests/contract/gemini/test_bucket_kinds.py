"""Buckets that have real folders, played by stand-ins that follow the documents of AWS and Google."""

import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import fsspec
import pytest
from fsspec.implementations.local import LocalFileSystem

from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.bucket import client
from lmres.gemini.files.bucket.s3 import S3Client
from lmres.gemini.files.storage import open_storage, probe
from lmres.gemini.files.storage_path import Url
from lmres.gemini.protocol.inventory import SnapshotKey
from tests.contract.gemini.durable_kit import RUN, check_whole, make
from tests.support.s3_server import environment, logged_in

pytestmark = pytest.mark.default

BUCKET = "states--use1-az4--x-s3"
SESSION = (
    "<CreateSessionResult><Credentials><SessionToken>t</SessionToken><SecretAccessKey>s</SecretAccessKey>"
    "<AccessKeyId>k</AccessKeyId><Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></CreateSessionResult>"
)


class DirectoryBucket(BaseHTTPRequestHandler):
    """Lists only prefixes that end in a slash, and not in order. ``server.objects``: None if the bucket is gone."""

    protocol_version = "HTTP/1.1"

    def answer(self) -> tuple[int, bytes | str]:
        url, objects = urlsplit(self.path), self.server.objects
        query, key = parse_qs(url.query, keep_blank_values=True), unquote(url.path).removeprefix(f"/{BUCKET}")[1:]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if objects is None:
            return 404, "<Error><Code>NoSuchBucket</Code></Error>"
        if "session" in query:
            return 200, SESSION
        if "prefix" in query:
            return self.listing(query["prefix"][0])
        if self.command == "PUT":
            objects[key] = body
            return 200, ""
        if self.command == "DELETE":
            objects.pop(key, None)
            return 204, ""
        if key not in objects:
            return 404, "<Error><Code>NoSuchKey</Code></Error>"
        first, last = self.headers.get("Range", f"bytes=0-{len(objects[key])}")[6:].split("-")
        return 200, objects[key][int(first) : int(last) + 1]

    def listing(self, prefix: str) -> tuple[int, str]:
        if prefix and not prefix.endswith("/"):
            return 400, "<Error><Code>InvalidRequest</Code><Message>the prefix must end in /</Message></Error>"
        found = set()
        for key, data in list(self.server.objects.items()):
            if key.startswith(prefix):
                name, slash, _ = key.removeprefix(prefix).partition("/")
                folder = f"<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"
                found.add(folder if slash else f"<Contents><Key>{key}</Key><Size>{len(data)}</Size></Contents>")
        listed = "".join(sorted(found, reverse=True))
        return 200, f"<ListBucketResult><IsTruncated>false</IsTruncated>{listed}</ListBucketResult>"

    def do_GET(self) -> None:
        status, text = self.answer()
        data = text.encode() if isinstance(text, str) else text
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(data)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(data * (self.command != "HEAD"))

    do_HEAD = do_PUT = do_DELETE = do_GET


@pytest.fixture
def express() -> Iterator[ThreadingHTTPServer]:
    with ThreadingHTTPServer(("127.0.0.1", 0), DirectoryBucket) as server, logged_in(environment(server.server_port)):
        server.objects = {}
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


def test_a_directory_bucket_of_s3_keeps_steps(express: ThreadingHTTPServer) -> None:
    directory = f"s3://{BUCKET}/ck"
    assert not probe(directory).problem
    made = [make(step=step, length=8) for step in (20, 10)]
    for each in made:
        each.write(directory)
    assert layout.scan(directory, RUN, [0, 1]) == layout.ScanResult(copies=tuple(each.image for each in made))
    check_whole(directory)
    assert layout.prune(directory, RUN, [SnapshotKey(20, 1)]).removed == (SnapshotKey(10, 1),)
    assert len(express.objects) == 2

    express.objects = None
    manifest = layout.step_folder(layout.run_folder(directory, RUN), SnapshotKey(20, 1)) / layout.manifest_name(0)
    with pytest.raises(PermissionError, match="does not exist"):
        open_storage(manifest).look(manifest)


class ChecksumBucket(DirectoryBucket):
    """Completes an upload only if each part has the checksum with which the upload was created, and no other."""

    def answer(self) -> tuple[int, bytes | str]:
        query = parse_qs(urlsplit(self.path).query, keep_blank_values=True)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if "uploads" in query:
            self.server.algorithm = self.headers.get("x-amz-checksum-algorithm")
            return 200, "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
        if self.command != "POST":
            return 200, ""
        for part in re.findall(r"<Part>.*?</Part>", body):
            if re.findall(r"<Checksum(\w+)>", part) != list(filter(None, [self.server.algorithm])):
                return 400, "<Error><Code>InvalidRequest</Code><Message>wrong checksums</Message></Error>"
        self.server.objects["parts"] = body.count("<Part>")
        return 200, "<CompleteMultipartUploadResult></CompleteMultipartUploadResult>"

    def end_headers(self) -> None:
        self.send_header("ETag", "tag")
        for name, value in self.headers.items():
            if name.lower().startswith("x-amz-checksum-"):
                self.send_header(name, value)
        super().end_headers()

    do_POST = DirectoryBucket.do_GET


@pytest.mark.parametrize("options", [{}, {"ChecksumAlgorithm": "SHA256"}, {"ChecksumAlgorithm": "CRC32"}], ids=str)
def test_parts_repeat_the_checksum_that_the_user_asks_for(express, monkeypatch, options) -> None:
    express.RequestHandlerClass = ChecksumBucket
    monkeypatch.setitem(fsspec.config.conf, "s3", {"s3_additional_kwargs": options})

    def fill(view: memoryview) -> None:
        view[:] = b"x" * len(view)

    S3Client(Url("s3://bucket")).upload_parts(Url("s3://bucket/part"), 30, 10, fill)
    assert (express.objects, express.algorithm) == ({"parts": 3}, options.get("ChecksumAlgorithm"))


class Google(LocalFileSystem):
    """gcsfs before a bucket with a hierarchical namespace: a write makes folders, and only a request removes one."""

    protocol = "gs"
    place: Path
    is_allowed = True

    def __init__(self, **_: object) -> None:
        super().__init__(auto_mkdir=True)

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return str(cls.place / path.removeprefix("gs://"))

    def rmdir(self, path: str) -> None:
        """Does nothing below a bucket."""

    def call(self, method: str, path: str, bucket: str, folder: str) -> None:
        assert (method, path) == ("DELETE", "b/{}/folders/{}") and folder.endswith("/")
        if not self.is_allowed:
            raise OSError(f"Forbidden: {path}\nno storage.folders.delete access")
        (self.place / bucket / folder).rmdir()


@pytest.mark.parametrize("is_allowed", [True, False])
def test_a_hierarchical_bucket_of_google_keeps_no_folder_of_an_old_step(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_allowed: bool
) -> None:
    monkeypatch.setattr(Google, "place", tmp_path, raising=False)
    monkeypatch.setattr(Google, "is_allowed", is_allowed)
    monkeypatch.setattr(fsspec, "url_to_fs", lambda *_, **__: (Google(), ""))
    (tmp_path / "states").mkdir()
    with logged_in({}):
        for step in (10, 20):
            make(step=step, length=8).write(Url("gs://states/ck"))
        assert layout.prune("gs://states/ck", RUN, [SnapshotKey(20, 1)]) == layout.Pruned(
            removed=(SnapshotKey(10, 1),), problems=()
        )
    assert len(list(tmp_path.glob("states/ck/*/step-*"))) == (1 if is_allowed else 2)


class GoogleWithParts(Google):
    """gcsfs before the XML API. ``refused``: the method that is forbidden. The first two parts wait for each other."""

    _location, cachable = "http://server", False

    def __init__(self, refused: str) -> None:
        super().__init__()
        self.refused, self.parts, self.both = refused, {}, threading.Barrier(2, timeout=60)

    def call(self, method: str, path: str, *, data: bytes, timeout: float) -> tuple[dict[str, str], bytes]:
        url = urlsplit(path)
        query = {name: values[0] for name, values in parse_qs(url.query, keep_blank_values=True).items()}
        if method == self.refused and query.get("partNumber", "3") == "3":
            raise OSError(f"Forbidden: {path}\nno storage.multipartUploads.create access")
        if "uploads" in query:
            return {}, b"<InitiateMultipartUploadResult><UploadId>a+b=</UploadId></InitiateMultipartUploadResult>"
        assert query["uploadId"] == "a+b="
        if method == "PUT":
            if query["partNumber"] in ("1", "2"):
                self.both.wait()
            self.parts[tag := f'"{query["partNumber"]}"'] = bytes(data)
            return {"ETag": tag}, b""
        if method == "POST":
            tags = re.findall("<ETag>(.*?)</ETag>", data.decode())
            self.pipe_file(f"gs:/{unquote(url.path)}", b"".join(self.parts[tag] for tag in tags))
        self.parts.clear()
        return {}, b""


@pytest.mark.parametrize("refused", ["", "POST", "PUT"])
def test_google_gets_many_parts_at_once_if_it_allows_that(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refused: str
) -> None:
    monkeypatch.setattr(Google, "place", tmp_path, raising=False)
    monkeypatch.setattr(client, "PART_BYTES", 1 << 20)
    google, made = GoogleWithParts(refused), make(length=11 << 20)
    monkeypatch.setattr(fsspec, "url_to_fs", lambda *_, **__: (google, ""))
    with logged_in({}):
        if refused == "PUT":
            with pytest.raises(DurableError, match="403"):
                made.write(Url("gs://states/a b"))
            assert not google.parts and not list(tmp_path.rglob("rank-*"))
        else:
            made.write(Url("gs://states/a b"))
            assert layout.scan(tmp_path / "states/a b", RUN).copies == (made.image,)
            check_whole(tmp_path / "states/a b")
