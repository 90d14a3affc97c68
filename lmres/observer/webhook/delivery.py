"""Deliver a webhook message over HTTP, with a timeout and retries.

The URL is a secret, so error messages never include it or any text from the server. Redirects are not followed. The
standard environment variables configure a proxy (``https_proxy``) and certificates (``SSL_CERT_FILE``).
"""

import base64
import http.client
import json
import os
import ssl
import urllib.error
from collections.abc import Callable, Mapping
from contextlib import suppress
from urllib.parse import unquote, urlsplit
from urllib.request import HTTPHandler, HTTPSHandler, OpenerDirector, ProxyHandler, Request, UnknownHandler

import tenacity

from lmres import __version__

REQUEST_TIMEOUT_S = 10.0
RETRY_DELAYS_S = (0.5, 2.0)
"""Minimum delays before the second and third attempts."""
MAX_RETRY_AFTER_S = 30.0


class _TransientFailure(Exception):
    """An attempt that may be repeated, after at least ``retry_after_s`` if the server has asked for that."""

    retry_after_s = 0.0


def post(
    url: str, body: Mapping[str, object], *, sleep: Callable[[float], object], timeout_s: float = REQUEST_TIMEOUT_S
) -> str:
    """POST a JSON body, retrying after connection failures and after HTTP status 429 or 5xx.

    Args:
        url: The target URL. Credentials in it are sent as HTTP basic authentication.
        body: The object to send as JSON.
        sleep: Waits for the given number of seconds between attempts.
        timeout_s: The socket timeout of each attempt.

    Returns:
        An empty string on success, or else the reason for the failure.
    """
    opener = OpenerDirector()  # Deliberately has no handlers for redirects, files or FTP.
    for handler in (ProxyHandler, HTTPHandler, HTTPSHandler, UnknownHandler):
        opener.add_handler(handler())

    url_parts = urlsplit(url)
    headers = {"Content-Type": "application/json", "User-Agent": f"lmres/{__version__}"}
    login, _, host_and_port = url_parts.netloc.rpartition("@")
    if login:
        encoded_login = base64.b64encode(unquote(login).encode()).decode()
        headers["Authorization"] = f"Basic {encoded_login}"
    target = url_parts._replace(netloc=host_and_port).geturl()
    data = json.dumps(body, default=str).encode()

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(_TransientFailure),
        wait=_delay_s,
        stop=tenacity.stop_after_attempt(len(RETRY_DELAYS_S) + 1),
        sleep=sleep,  # type: ignore[arg-type]  # tenacity ignores the result
        reraise=True,
    )
    try:
        return retrying(lambda: _send(opener, Request(target, data, headers), timeout_s))
    except _TransientFailure as failure:
        return str(failure)
    except (OSError, ValueError, http.client.HTTPException) as error:
        # The server may already have accepted the message, so a retry could duplicate it.
        return f"no valid response from the server ({_describe_error(error)})"


def _send(opener: OpenerDirector, request: Request, timeout_s: float) -> str:
    """Make one attempt. Return an empty string, or why the server has refused the message for good."""
    try:
        response = opener.open(request, timeout=timeout_s)
    except urllib.error.URLError as error:  # The request was not sent, so a retry is safe.
        raise _TransientFailure(f"the server cannot be reached ({_describe_error(error.reason)})") from error

    with response:
        if 200 <= response.status < 300:
            return ""
        problem = f"the server answered with HTTP status {response.status}"
        if response.status != 429 and response.status < 500:
            return problem
        failure = _TransientFailure(problem)
        with suppress(ValueError):  # Ignore a Retry-After header that is missing or holds a date.
            failure.retry_after_s = float(response.headers.get("Retry-After", ""))
        raise failure


def _delay_s(state: tenacity.RetryCallState) -> float:
    failure = state.outcome and state.outcome.exception()
    assert isinstance(failure, _TransientFailure)
    min_delay_s = RETRY_DELAYS_S[min(state.attempt_number, len(RETRY_DELAYS_S)) - 1]
    return min(MAX_RETRY_AFTER_S, max(min_delay_s, failure.retry_after_s))


def _describe_error(error: object) -> str:
    """Describe an error without using its message, which may contain the URL."""
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError):
        code = error.errno or 0
        if code > 0:
            return os.strerror(code)
    if type(error).__name__ == "gaierror":
        return "host name lookup failed"
    return type(error).__name__
