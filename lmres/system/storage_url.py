"""Validate and normalize the URL of a directory in an object store or another fsspec file system.

These URLs appear in logs, events, store records and command lines. A URL that may contain a secret is therefore
rejected, and is not quoted in the error.
"""

import importlib.util
import re
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class ObjectStoreService:
    """Describes how to install and configure the client for one kind of object store.

    Attributes:
        extra: The pip extra of lmres that installs ``package``.
        package: The package that implements the fsspec file system.
        section: The file system's name in fsspec's configuration.
        credentials_hint: Where the credentials come from, for error messages.
        endpoint_hint: The variables that select the server, for error messages.
    """

    extra: Literal["s3", "gcs", "azure"]
    package: str
    section: str
    credentials_hint: str
    endpoint_hint: str


_S3 = ObjectStoreService(
    extra="s3",
    package="s3fs",
    section="s3",
    credentials_hint="AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE, or the role of the host",
    endpoint_hint="AWS_ENDPOINT_URL and AWS_DEFAULT_REGION",
)
_GCS = ObjectStoreService(
    extra="gcs",
    package="gcsfs",
    section="gcs",
    credentials_hint="GOOGLE_APPLICATION_CREDENTIALS, or the service account of the host",
    endpoint_hint="STORAGE_EMULATOR_HOST",
)
_AZURE = ObjectStoreService(
    extra="azure",
    package="adlfs",
    section="abfs",
    credentials_hint=(
        "AZURE_STORAGE_CONNECTION_STRING, or AZURE_STORAGE_ACCOUNT_NAME with a key or the identity of the host"
    ),
    endpoint_hint="AZURE_STORAGE_ACCOUNT_NAME",
)
SERVICES = {"s3": _S3, "s3a": _S3, "gs": _GCS, "gcs": _GCS, "az": _AZURE, "abfs": _AZURE, "abfss": _AZURE}

_HTTP_ERROR = (
    "an HTTP URL cannot be listed; use a bucket URL such as s3://BUCKET/FOLDER, and set its server in AWS_ENDPOINT_URL"
)
_UNSUPPORTED_SCHEMES = {
    "http": _HTTP_ERROR,
    "https": _HTTP_ERROR,
    "memory": "memory:// is lost when the process exits; use a directory or a bucket",
}
_URL = re.compile(r"\s*(?P<chain>(?:\w+::)*)(?P<scheme>[A-Za-z][A-Za-z0-9+._-]+):(?P<rest>/.*)", re.DOTALL)
_MISTYPED = re.compile(rf"\s*({'|'.join(SERVICES)})(?::(?!/)|//)", re.IGNORECASE)
_SECRET = re.compile(r"[?#]|:.*@|^(?!/)[^/]*:[^/]*[^/\d]", re.DOTALL)  # a query, a password or a non-numeric port
_BUCKET = re.compile(r"[\w.-]+", re.ASCII)


def is_url(text: object) -> bool:
    """Return whether the value is a URL in the form that ``normalize_url`` returns, as opposed to a local path."""
    return isinstance(text, str) and re.match(r"[a-z][a-z0-9+._-]+://", text) is not None


def local_directory(directory: str | None) -> str | None:
    """Return the directory if it is a path of the file system, or None for a URL."""
    return None if is_url(directory) else directory


def may_contain_secret(text: str) -> bool:
    """Return whether the text looks like a URL with embedded credentials, which messages must not quote."""
    match = _URL.match(text)
    if match is None:
        return bool(_MISTYPED.match(text) and re.search(r"[?#@]", text))

    location = match["rest"].removeprefix("/").removeprefix("/")
    if _SECRET.search(location):
        return True
    authority, _, _ = location.partition("/")
    return "@" in authority and match["scheme"].lower().startswith(("s3", "g"))


def normalize_url(text: str) -> str | None:
    """Return the canonical form of a storage URL, or None if the text is a local path.

    Raises:
        ValueError: If the URL is malformed, is unsupported or may contain a secret. The message says how to fix it.
    """
    match = _URL.match(text)
    if match is None:
        if mistyped := _MISTYPED.match(text):
            scheme = mistyped[1].lower()
            raise ValueError(f"write {scheme}://BUCKET/FOLDER for a bucket, or start a local path with ./")
        return None

    scheme = match["scheme"].lower()
    service = SERVICES.get(scheme)
    if scheme in _UNSUPPORTED_SCHEMES:
        raise ValueError(_UNSUPPORTED_SCHEMES[scheme])
    if may_contain_secret(text):
        if service:
            credential_source = service.credentials_hint
        else:
            credential_source = f"the configuration of fsspec (FSSPEC_{scheme.upper()}_PASSWORD)"
        raise ValueError(
            "a URL must have no password, token or query, since it is logged; provide credentials through "
            f"{credential_source}"
        )
    if match["chain"]:
        raise ValueError(f"a chained URL is not supported; leave out {match['chain']}")
    if scheme == "file":
        raise ValueError("a file URL must name a local directory, as in file:///mnt/checkpoints")

    location = match["rest"].rstrip().removeprefix("/").removeprefix("/")  # pathlib collapses "//" to one slash
    host, *segments = location.split("/")
    bucket = host
    if service is _AZURE:  # CONTAINER@ACCOUNT
        bucket = host.replace("@", "", 1)
    if service and not _BUCKET.fullmatch(bucket):
        raise ValueError(f"the URL has no valid bucket name; allowed: {scheme}://BUCKET or {scheme}://BUCKET/FOLDER")
    if {".", ".."} & set(segments) or not "".join(segments).isprintable():
        raise ValueError("a URL must not contain '.' or '..' segments or control characters; write the full path")
    return "/".join((f"{scheme}://{host}", *filter(None, segments)))


def missing_backend_message(url: str) -> str | None:
    """Return an error message if no installed package supports this URL, or else None. No connection is made."""
    scheme = url.partition(":")[0]
    if service := SERVICES.get(scheme):
        if importlib.util.find_spec(service.package) is not None:
            return None
        return (
            f"{scheme}:// needs the package {service.package}, which is missing: pip install 'lmres[{service.extra}]'"
        )

    import fsspec

    try:
        fsspec.get_filesystem_class(scheme)
    except ImportError as error:
        return f"{scheme}:// needs a package that is missing: {error}"
    except ValueError:
        return (
            f"no installed package supports {scheme}://; allowed: a directory, s3://, gs://, az://, other fsspec URLs"
        )
    return None
