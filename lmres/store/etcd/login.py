"""Log in to an etcd cluster, with a password or with the run's secret.

Agents that start a cluster themselves let it ask for a login, if the run has a secret. The password is derived from it,
so nobody has to give one.

etcd forgets logins after some minutes without a request and when a member restarts. A request that is refused for that
has had no effect. So it is sent once more after a new login.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

import msgspec

from lmres.errors import StoreDenied
from lmres.store.address import EtcdAccess
from lmres.store.etcd import messages
from lmres.store.etcd.http import MemberConnection
from lmres.system.auth import Secret
from lmres.system.sockets import Deadline

_ROOT = "root"
"""etcd can not ask for logins without this user and this role."""


class Login:
    """The login of a client and its clones. ``secret`` is used if the access names no user."""

    def __init__(self, access: EtcdAccess, secret: Secret | None) -> None:
        self._access = access
        self._secret = secret
        self._token: str | None = None  # "" if the cluster asks for no login

    def post(self, connected: Callable[[], MemberConnection], path: str, body: bytes, deadline: Deadline) -> bytes:
        """Send a request and return the reply. ``connected`` returns a connection that can be used."""
        for is_last in (False, True):
            token = self.token(connected, deadline)
            try:
                return connected().post(f"/v3/{path}", body, deadline, token=token)
            except (messages.TokenExpired, messages.LoginNeeded):
                self.forget()
                if is_last:
                    raise
        raise AssertionError("unreachable")

    def token(self, connected: Callable[[], MemberConnection], deadline: Deadline) -> str | None:
        """Return what the cluster has given for the password, None if there is no need for it."""
        if self._token is None and (self._access.user is not None or self._secret is not None):
            name, password = self._credentials()
            body = msgspec.json.encode({"name": name, "password": password})
            try:
                reply = connected().post("/v3/auth/authenticate", body, deadline)
                self._token = messages.decode(reply, messages.LoginReply).token
            except messages.AuthDisabled:
                self._token = ""
        return self._token or None

    def forget(self) -> None:
        """Log in again before the next request."""
        self._token = None

    def _credentials(self) -> tuple[str, str]:
        access = self._access
        if access.user is None:
            assert self._secret is not None
            return _ROOT, password_of(self._secret)
        try:
            return access.user, Path(access.password_file or "").read_text().rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise StoreDenied(f"etcd_password_file={access.password_file}: {error}") from error


def password_of(secret: Secret) -> str:
    return secret.digest(b"etcd").hex()


def ask_for_logins(post: Callable[[str, bytes], object], secret: Secret) -> None:
    """Let a cluster answer only clients that know the secret. Doing it again has no effect."""
    for path, message in (
        ("auth/user/add", {"name": _ROOT, "password": password_of(secret)}),
        ("auth/role/add", {"name": _ROOT}),
        ("auth/user/grant", {"user": _ROOT, "role": _ROOT}),
        ("auth/enable", {}),
    ):
        with contextlib.suppress(messages.AlreadyExists):  # another agent was faster
            post(path, msgspec.json.encode(message))
