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

REQUEST_S = 10.0
PAUSES_S = (0.5, 2.0)
"""Before the second and the third try."""
MAX_RETRY_AFTER_S = 30.0


def post(
    url: str, body: Mapping[str, object], *, sleep: Callable[[float], object], timeout_s: float = REQUEST_S
) -> str:
    """Return why the body was not delivered, or "" if it was."""
    opener = OpenerDirector()  # without the handlers of redirects, files and FTP
    for handler in (ProxyHandler, HTTPHandler, HTTPSHandler, UnknownHandler):
        opener.add_handler(handler())
    parts = urlsplit(url)
    headers = {"Content-Type": "application/json", "User-Agent": f"lmres/{__version__}"}
    login, _, place = parts.netloc.rpartition("@")
    if login:
        headers["Authorization"] = f"Basic {base64.b64encode(unquote(login).encode()).decode()}"
    target = parts._replace(netloc=place).geturl()
    data = json.dumps(body, default=str).encode()
    for pause_s in (*PAUSES_S, None):
        asked_s = 0.0
        try:
            with opener.open(Request(target, data, headers), timeout=timeout_s) as answer:
                if 200 <= answer.status < 300:
                    return ""
                problem = f"the server answered with HTTP status {answer.status}"
                if answer.status != 429 and answer.status < 500:
                    break
                with suppress(ValueError):  # a date counts as no wish
                    asked_s = min(MAX_RETRY_AFTER_S, max(0.0, float(answer.headers.get("Retry-After", ""))))
        except urllib.error.URLError as error:  # the request was not sent
            problem = f"the server cannot be reached ({_cause(error.reason)})"
        except (OSError, ValueError, http.client.HTTPException) as error:
            return f"the server gave no answer ({_cause(error)})"  # it may show the message, so there is no second try
        if pause_s is not None:
            sleep(max(pause_s, asked_s))
    return problem


def _cause(error: object) -> str:
    """Name an error without its text, which may hold the URL."""
    if isinstance(error, OSError) and not isinstance(error, ssl.SSLError) and (error.errno or 0) > 0:
        return os.strerror(error.errno or 0)
    if type(error).__name__ == "gaierror":
        return "its name is not known"
    return type(error).__name__
