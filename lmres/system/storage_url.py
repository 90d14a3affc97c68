"""Read the URL of a directory in an object store, or in another file system of fsspec.

The URL goes to logs, events, records and command lines. So one that may hold a secret is refused, and not shown.
"""

import importlib.util
import re
from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Service:
    """An object store. ``extra``: the extra of lmres that installs ``package``. ``section``: its name in the
    configuration of fsspec. The rest is advice for messages."""

    extra: Literal["s3", "gcs", "azure"]
    package: str
    section: str
    login: str
    endpoint: str


_S3 = Service(
    "s3",
    "s3fs",
    "s3",
    "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, AWS_PROFILE, or the role of the host",
    "AWS_ENDPOINT_URL and AWS_DEFAULT_REGION",
)
_GCS = Service(
    "gcs", "gcsfs", "gcs", "GOOGLE_APPLICATION_CREDENTIALS, or the service account of the host", "STORAGE_EMULATOR_HOST"
)
_AZURE = Service(
    "azure",
    "adlfs",
    "abfs",
    "AZURE_STORAGE_CONNECTION_STRING, or AZURE_STORAGE_ACCOUNT_NAME with a key or the identity of the host",
    "AZURE_STORAGE_ACCOUNT_NAME",
)
SERVICES = {"s3": _S3, "s3a": _S3, "gs": _GCS, "gcs": _GCS, "az": _AZURE, "abfs": _AZURE, "abfss": _AZURE}

_WEB = "a web address cannot be listed; name the bucket, as in s3://BUCKET/FOLDER, and its server in AWS_ENDPOINT_URL"
_UNFIT = {"http": _WEB, "https": _WEB, "memory": "memory:// ends with the process; name a folder or a bucket"}
_URL = re.compile(r"\s*((?:\w+::)*)([A-Za-z][A-Za-z0-9+._-]+):(/.*)", re.DOTALL)
_MISTYPED = re.compile(rf"\s*({'|'.join(SERVICES)})(?::(?!/)|//)", re.IGNORECASE)
_SECRET = re.compile(r"[?#]|:.*@|^(?!/)[^/]*:[^/]*[^/\d]", re.DOTALL)  # a query, a password, a port that is none
_BUCKET = re.compile(r"[\w.-]+", re.ASCII)


def is_url(text: object) -> bool:
    """Return whether this is a URL as ``cleaned`` returns it, and not a path."""
    return isinstance(text, str) and re.match(r"[a-z][a-z0-9+._-]+://", text) is not None


def may_be_secret(text: str) -> bool:
    """Return whether the text looks like a URL that messages must not show."""
    if found := _URL.match(text):
        rest = found[3].removeprefix("/").removeprefix("/")
        return bool(_SECRET.search(rest)) or (
            "@" in rest.partition("/")[0] and found[2].lower().startswith(("s3", "g"))
        )
    return bool(_MISTYPED.match(text) and re.search(r"[?#@]", text))


def cleaned(text: str) -> str | None:
    """Return the URL in its one spelling, or None if the text is a path. Raises ValueError, with what to do."""
    found = _URL.match(text)
    if found is None:
        if near := _MISTYPED.match(text):
            raise ValueError(f"write {near[1].lower()}://BUCKET/FOLDER for a bucket, or begin a folder with ./")
        return None
    scheme = found[2].lower()
    service = SERVICES.get(found[2].lower())
    if scheme in _UNFIT:
        raise ValueError(_UNFIT[scheme])
    if may_be_secret(text):
        if service:
            where = service.login
        else:
            where = f"the configuration of fsspec (FSSPEC_{scheme.upper()}_PASSWORD)"
        raise ValueError(f"a URL must have no password, token or query, since it is logged; give the login by {where}")
    if found[1]:
        raise ValueError(f"a chained URL is not supported; leave out {found[1]}")
    if scheme == "file":
        raise ValueError("a file URL must name a folder of this host, as in file:///mnt/checkpoints")
    host, *names = found[3].rstrip().removeprefix("/").removeprefix("/").split("/")  # pathlib leaves one slash
    if service and not _BUCKET.fullmatch(host.replace("@", "", service is _AZURE)):
        raise ValueError(
            f"the URL has no valid name of a bucket; allowed: {scheme}://BUCKET or {scheme}://BUCKET/FOLDER"
        )
    if {".", ".."} & set(names) or not "".join(names).isprintable():
        raise ValueError("a URL must have no folders . and .. and no control characters; write the place out")
    return "/".join((f"{scheme}://{host}", *filter(None, names)))


def missing_back_end(url: str) -> str | None:
    """Return what must be installed for this URL, or None. No connection is made."""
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
        return f"no installed package knows {scheme}://; allowed: a folder, s3://, gs://, az://, other URLs of fsspec"
    return None
