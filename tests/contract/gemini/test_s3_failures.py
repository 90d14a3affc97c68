"""What lmres makes of the answers that an S3 server may give, sent by a scripted server on loopback."""

import contextlib
import threading
import traceback
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from botocore.exceptions import NoCredentialsError

from lmres.drill.cluster import free_port
from lmres.errors import DurableError
from lmres.gemini.files import layout
from lmres.gemini.files.bucket import client
from lmres.gemini.files.bucket.failures import classify_error, redact_secrets
from tests.contract.gemini.durable_kit import RUN, make
from tests.support.s3_server import SECRET, environment, logged_in

DIRECTORY = "s3://bucket/ck"
SILENCE = (0, "")


def error(status: int, code: str, message: str = "no") -> tuple[int, str]:
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"


def page(*folders: str, more: str = "") -> tuple[int, str]:
    prefix = str(layout.run_folder(DIRECTORY, RUN)).removeprefix("s3://bucket/")
    listed = "".join(f"<CommonPrefixes><Prefix>{prefix}/{name}/</Prefix></CommonPrefixes>" for name in folders)
    token = f"<NextContinuationToken>{more}</NextContinuationToken>" if more else ""
    return (
        200,
        f"<ListBucketResult><IsTruncated>{str(bool(more)).lower()}</IsTruncated>{token}{listed}</ListBucketResult>",
    )


class Script(ThreadingHTTPServer):
    """Gives ``answers`` in turn, and then the last one again and again."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answer)
        self.answers: list[tuple[int, str]] = []
        self.asked: list[str] = []


class Answer(BaseHTTPRequestHandler):
    server: Script

    def do_GET(self) -> None:
        script = self.server
        status, text = script.answers[min(len(script.asked), len(script.answers) - 1)]
        script.asked.append(self.path)
        with contextlib.suppress(ConnectionError):
            if (status, text) == SILENCE:
                self.rfile.read()  # until the client gives up
                return
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    do_PUT = do_GET
    protocol_version = "HTTP/1.1"

    def end_headers(self) -> None:
        self.close_connection = True
        super().end_headers()

    def send_response(self, code: int, message: str | None = None) -> None:
        self.send_response_only(code)
        self.send_header("Connection", "close")


@pytest.fixture(scope="module")
def server() -> Iterator[Script]:
    with Script() as script, logged_in(environment(script.server_port)), pytest.MonkeyPatch.context() as patch:
        for name, value in {
            "BACKOFF_S": 0.0,
            "THROTTLED_BACKOFF_S": 0.0,
            "MAX_ATTEMPTS": 2,
            "_RECONNECT_AFTER_S": 1e9,
        }.items():
            patch.setattr(client, name, value)
        threading.Thread(target=script.serve_forever, args=(0.01,)).start()
        yield script
        script.shutdown()


@pytest.fixture
def script(server: Script) -> Script:
    server.asked.clear()
    return server


@pytest.mark.parametrize(
    ("answer", "field", "words", "tries"),
    [
        (error(503, "SlowDown"), "unlisted", "is throttling requests (503 SlowDown", 2),
        ((429, ""), "unlisted", "is throttling requests (429", 2),
        (error(500, "InternalError"), "unlisted", "failed (500", 2),
        ((502, "<html><body>Bad Gateway</body></html>"), "unlisted", "failed (502", 2),
        (error(507, "XMinioStorageFull"), "unlisted", "is full", 1),
        (error(403, "QuotaExceeded"), "unlisted", "is full", 1),
        (error(403, "AccessDenied"), "unreadable", "denied access", 1),
        (error(400, "ExpiredToken"), "unreadable", "denied access", 1),
        (error(404, "NoSuchBucket"), "unreadable", "does not exist", 1),
        (error(400, "InvalidArgument"), "unreadable", "rejected", 1),
    ],
)
def test_an_error_is_named(script: Script, answer: tuple[int, str], field: str, words: str, tries: int) -> None:
    script.answers = [answer]
    found = layout.scan(DIRECTORY, RUN)
    assert words in getattr(found, field) and bool(found.unlisted) != bool(found.unreadable)
    assert len(script.asked) == tries
    with pytest.raises(DurableError) as caught:
        make(length=8).write(DIRECTORY)
    assert words in str(caught.value) and not any(path.endswith(".json") for path in script.asked)


@pytest.mark.parametrize("answer", [(404, "not here"), (200, "<html></html>"), (200, "hello"), (200, "")])
def test_another_kind_of_server_is_not_taken_for_an_empty_bucket(script: Script, answer: tuple[int, str]) -> None:
    script.answers = [answer]
    assert layout.scan(DIRECTORY, RUN).unlisted


def test_a_listing_goes_on_after_an_empty_page_and_after_throttling(script: Script) -> None:
    script.answers = [page("a", more="one"), page(more="two"), error(503, "SlowDown"), page("b")]
    found = layout.scan(DIRECTORY, RUN)
    assert not found.unlisted and [text.split()[0][-2:] for text in found.problems] == ["/a", "/b"]
    assert "token=two" in script.asked[-1]


def test_a_store_that_fails_in_a_scan_is_not_asked_for_each_step(script: Script) -> None:
    script.answers = [page(*(f"step-{step:012d}-g000001" for step in range(500))), error(500, "InternalError")]
    assert layout.scan(DIRECTORY, RUN).unlisted and len(script.asked) < 50


def test_a_request_has_a_time_limit(script: Script, monkeypatch: pytest.MonkeyPatch) -> None:
    script.answers = [page(), SILENCE]
    assert layout.scan(DIRECTORY, RUN) == layout.ScanResult()
    monkeypatch.setattr(client, "REQUEST_TIMEOUT_S", 0.2)
    assert "cannot be reached" in layout.scan(DIRECTORY, RUN).unlisted


@pytest.mark.usefixtures("script")
def test_no_server() -> None:
    with logged_in(environment(free_port())):
        assert "cannot be reached" in layout.scan(DIRECTORY, RUN).unlisted


def test_a_missing_login_is_not_taken_for_a_missing_file() -> None:
    assert (
        classify_error(NoCredentialsError())
        == classify_error(FileNotFoundError("token"), may_be_absent=False)
        == "no login"
    )
    hidden = FileNotFoundError("bucket")  # gcsfs, for an empty bucket whose properties may not be read
    hidden.__context__ = OSError("Forbidden: b/bucket\nno access")
    assert classify_error(hidden) == "refused" and classify_error(FileNotFoundError("bucket/key")) == "absent"


def test_no_secret_is_in_an_error_or_its_causes(script: Script) -> None:
    script.answers = [error(403, "AccessDenied", f"{SECRET} at http://127.0.0.1/b?X-Amz-Signature=abc123 is wrong")]
    with pytest.raises(DurableError) as caught:
        make(length=8).write(DIRECTORY)
    text = "".join(traceback.format_exception(caught.value))
    assert "is wrong" in text and SECRET not in text and "abc123" not in text


@pytest.mark.parametrize(
    "text",
    ["at https://u:hush@h/b now", "url='https://h/o?upload_id=hush'", "Bearer hush", "AccountKey=hush;", "a\nhush"],
)
def test_secrets_are_cut_from_messages(text: str) -> None:
    assert "hush" not in redact_secrets(text)
