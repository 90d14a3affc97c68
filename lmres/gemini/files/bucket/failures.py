"""What an error of a store means: whether to try again, and one sentence for the user, without secrets.

The back ends raise what they like. s3fs even raises FileNotFoundError for a bucket that does not exist. So the kind of
a failure comes from the status and the code of the service's answer, wherever they are in the chain of causes.
"""

import errno
import os
import re
from collections.abc import Iterator
from typing import Literal

from lmres.gemini.files.place import Url
from lmres.system.storage_url import SERVICES

Kind = Literal["absent", "no bucket", "no login", "refused", "full", "throttled", "unreachable", "failed", "rejected"]
PASSING: frozenset[Kind] = frozenset({"no login", "throttled", "unreachable", "failed"})
"""Worth another try. A login may be missing only because the host's metadata service was busy."""

_CODES: dict[Kind, str] = {
    "no bucket": "NoSuchBucket InvalidBucketName ContainerNotFound InvalidResourceName",
    "full": "QuotaExceeded InsufficientStorage XMinioStorageFull XMinioAdminBucketQuotaExceeded storage_cap_exceeded",
    "refused": "ExpiredToken InvalidToken TokenRefreshRequired AuthorizationHeaderMalformed PermanentRedirect",
    "throttled": "SlowDown ServerBusy Throttling ThrottlingException RequestLimitExceeded",
    "failed": "RequestTimeout BadDigest IncompleteBody XAmzContentSHA256Mismatch NoSuchUpload InternalError",
}
_STATUSES: dict[int, Kind] = {
    401: "refused",
    403: "refused",
    404: "absent",
    408: "failed",
    429: "throttled",
    503: "throttled",
    507: "full",
}
_NO_LOGIN = re.compile("Credential|Authentication|ProfileNotFound|RefreshError|SSO|TokenRetrieval|ConfigParse")
_NO_ANSWER = re.compile("Timeout|Connect|ServiceRequest|ServiceResponse|HTTPClient|Transport|Proxy|SSL|gaierror")
_SECRET_NAME = re.compile("SECRET|TOKEN|PASSWORD|_KEY|CONNECTION_STRING")


class StoreFailure(OSError):
    """The store cannot be used at present."""

    def __str__(self) -> str:
        return str(self.strerror)


class StoreRefusal(StoreFailure, PermissionError):
    """The store cannot be used until a person acts."""


def is_outage(error: Exception) -> bool:
    """Return whether a file could not be read because of the store, which says nothing about the file."""
    return isinstance(error.__cause__, StoreFailure)


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    for _ in range(8):
        if error is not None:
            yield error
            error = error.__cause__ or error.__context__


def _answer(error: BaseException) -> tuple[int, str, str]:
    """Return the HTTP status, the service's code and its message. The status is 0 if there was no answer."""
    for cause in _causes(error):
        response = getattr(cause, "response", None)
        if isinstance(response, dict):  # botocore
            said = response.get("Error", {})
            status = response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
            return status, said.get("Code") or "", said.get("Message") or ""
        status = getattr(cause, "status_code", None) or getattr(cause, "code", None)  # Azure, gcsfs
        if isinstance(status, int) and status >= 300:
            code = getattr(cause, "error_code", None) or ""
            return status, getattr(code, "value", code), str(getattr(cause, "message", cause))
        if str(cause).startswith("Forbidden: "):  # gcsfs: the request, and in the next line the reason
            return 403, "", str(cause).partition("\n")[2]
    return 0, "", str(error)


def kind_of(error: BaseException, *, may_be_absent: bool = True) -> Kind:
    """``may_be_absent``: false if a FileNotFoundError without an answer means a file of this host, such as a token."""
    status, code, _ = _answer(error)
    for kind, codes in _CODES.items():
        if code in codes.split():
            return kind
    if status:
        return _STATUSES.get(status, "rejected" if 300 <= status < 500 else "failed")
    names = " ".join(kind.__name__ for cause in _causes(error) for kind in type(cause).__mro__)
    if _NO_LOGIN.search(names):
        return "no login"
    if _NO_ANSWER.search(names):  # also with a FileNotFoundError: a back end may have taken silence for absence
        return "unreachable"
    if isinstance(error, FileNotFoundError):
        return "absent" if may_be_absent else "no login"
    if isinstance(error, PermissionError):
        return "refused"
    if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
        return "full"
    if isinstance(error, (ValueError, TypeError, NotImplementedError)):
        return "rejected"
    return "failed"


def without_secrets(text: str) -> str:
    """Return the first line, without the queries and logins of URLs, and without secrets of the environment."""
    for name, value in os.environ.items():
        if len(value) >= 8 and _SECRET_NAME.search(name):
            text = text.replace(value, f"${name}")
    text = re.sub(r"(?<=//)[^/\s]*@|\?[^\s'\"]+", "", text.strip().partition("\n")[0])
    text = re.sub(r"(?i)\b((?:sig|signature|credential|token|accountkey)=|bearer )[^\s'\"]+", r"\1...", text)
    return text[:240].rstrip(". ")


def failure(kind: Kind, error: BaseException, url: Url) -> OSError:
    """Return the error for the caller. It does not lead to ``error``, whose text may hold a signed URL."""
    if kind == "absent":
        return FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(url))
    status, code, message = _answer(error)
    said = " ".join(dict.fromkeys(filter(None, (str(status or ""), code, without_secrets(message)))))
    said = said or ("no answer in time" if "Timeout" in type(error).__name__ else type(error).__name__)
    service = SERVICES.get(url.scheme)
    root = url.root
    login = service.login if service else "the configuration of fsspec"
    if service:
        server = f"the network, and {service.endpoint}"
    else:
        server = "the network and the server"
    number, text = {
        "no bucket": (errno.EACCES, f"the bucket {root} does not exist: create it, or correct its name"),
        "no login": (errno.EACCES, f"no login for {root} was found ({said}): give one by {login}"),
        "refused": (
            errno.EACCES,
            f"{root} refuses access ({said}): check the login ({login}) and its right to list, read, write and delete",
        ),
        "rejected": (errno.EACCES, f"{root} rejects the request ({said}): check the URL and the settings of the store"),
        "full": (errno.ENOSPC, f"{root} is full ({said}): remove files or raise its quota"),
        "throttled": (errno.EAGAIN, f"{root} stays busy ({said}): if that lasts, write files less often"),
        "unreachable": (errno.EHOSTUNREACH, f"{root} cannot be reached ({said}): check {server}"),
        "failed": (errno.EIO, f"{root} fails ({said}): check the server, and that it has room"),
    }[kind]
    if number == errno.EACCES:
        return StoreRefusal(number, text)
    return StoreFailure(number, text)
