"""Post JSON to a URL, with a time limit and a few tries.

The URL is a secret, so no error repeats it or the words of the server. Redirects are not followed. The usual variables
name a proxy (``https_proxy``) and certificates (``SSL_CERT_FILE``).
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

from lmres import __version__

REQUEST_TIMEOUT_S = 10.0
RETRY_DELAYS_S = (0.5, 2.0)
"""Before the second and the third try."""
MAX_RETRY_AFTER_S = 30.0


def post(
    url: str, body: Mapping[str, object], *, sleep: Callable[[float], object], timeout_s: float = REQUEST_TIMEOUT_S
) -> str:
    """Return why the body was not delivered, or "" if it was."""
    opener = OpenerDirector()  # without the handlers of redirects, files and FTP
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

    for delay_s in (*RETRY_DELAYS_S, None):
        retry_after_s = 0.0
        try:
            with opener.open(Request(target, data, headers), timeout=timeout_s) as response:
                if 200 <= response.status < 300:
                    return ""
                problem = f"the server answered with HTTP status {response.status}"
                if response.status != 429 and response.status < 500:
                    break
                with suppress(ValueError):  # a date counts as no wish
                    requested_s = float(response.headers.get("Retry-After", ""))
                    retry_after_s = min(MAX_RETRY_AFTER_S, max(0.0, requested_s))
        except urllib.error.URLError as error:  # the request was not sent
            problem = f"the server cannot be reached ({_describe_error(error.reason)})"
        except (OSError, ValueError, http.client.HTTPException) as error:
            # It may show the message, so there is no second try.
            return f"no valid response from the server ({_describe_error(error)})"

        if delay_s is not None:
            sleep(max(delay_s, retry_after_s))
    return problem


def _describe_error(error: object) -> str:
    """Name an error without its text, which may hold the URL."""
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError):
        code = error.errno or 0
        if code > 0:
            return os.strerror(code)
    if type(error).__name__ == "gaierror":
        return "host name lookup failed"
    return type(error).__name__
