"""Authenticated encryption (AES-256-GCM) for connections and for single values, and a key exchange (ECDH, P-256).

Every key is derived from a ``Secret`` with HMAC-SHA256, and is used for one direction of one connection, or for one
value. No pair of key and nonce can therefore repeat.

OpenSSL's FIPS mode allows all of these algorithms. It would refuse X25519.
"""

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from lmres.errors import RecordError
from lmres.system.auth import Secret

TAG_BYTES = 16
"""How much longer a message of a connection becomes."""
PUBLIC_KEY_BYTES = 65
_CURVE = ec.SECP256R1()
_NONCE_BYTES = 12
_SALT_BYTES = 16


class SessionCipher:
    """Encrypts the messages of one connection. A message that was changed, dropped or repeated fails to decrypt.

    Args:
        session_key: The result of the connection's handshake. With None, messages pass unchanged.
        is_server: Whether this end accepted the connection.
    """

    def __init__(self, session_key: Secret | None = None, *, is_server: bool = False) -> None:
        self._sender: AESGCM | None = None
        self._receiver: AESGCM | None = None
        self._sent_count = 0
        self._received_count = 0
        if session_key is not None:
            server = AESGCM(session_key.digest(b"server"))
            client = AESGCM(session_key.digest(b"client"))
            self._sender, self._receiver = (server, client) if is_server else (client, server)

    def encrypt(self, message: bytes) -> bytes:
        """Encrypt the next message. The caller must send every result, in order."""
        if self._sender is None:
            return message
        self._sent_count += 1
        return self._sender.encrypt(self._sent_count.to_bytes(_NONCE_BYTES, "big"), message, None)

    def decrypt(self, data: bytes | bytearray) -> bytes | bytearray:
        """Decrypt the next message. Raises RecordError if it is not the one that the peer sent next."""
        if self._receiver is None:
            return data
        self._received_count += 1
        return _decrypt(self._receiver, self._received_count.to_bytes(_NONCE_BYTES, "big"), data)


def seal(secret: Secret, value: bytes, *, context: bytes) -> bytes:
    """Encrypt a single value, so that ``unseal`` returns it only for the same secret and context."""
    salt = os.urandom(_SALT_BYTES)
    return salt + AESGCM(secret.digest(b"seal", context, salt)).encrypt(bytes(_NONCE_BYTES), value, None)


def unseal(secret: Secret, sealed: bytes, *, context: bytes) -> bytes:
    """Reverse ``seal``. Raises RecordError if the secret or the context differs, or the data was changed."""
    cipher = AESGCM(secret.digest(b"seal", context, sealed[:_SALT_BYTES]))
    return _decrypt(cipher, bytes(_NONCE_BYTES), sealed[_SALT_BYTES:])


def _decrypt(cipher: AESGCM, nonce: bytes, data: bytes | bytearray) -> bytes:
    try:
        return cipher.decrypt(nonce, data, None)
    except InvalidTag:
        raise RecordError("the data was not encrypted with the expected key, or was changed") from None


class KeyExchange:
    """One end of an exchange that gives two processes a common secret, which an eavesdropper cannot compute.

    It does not authenticate either end.

    Attributes:
        public_key: What to send to the other end.
    """

    def __init__(self) -> None:
        self._private_key = ec.generate_private_key(_CURVE)
        self.public_key = self._private_key.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)

    def common_secret(self, peer_key: bytes) -> Secret:
        """Return the common secret, given the other end's ``public_key``. Raises RecordError if that is invalid."""
        try:
            shared = self._private_key.exchange(
                ec.ECDH(), ec.EllipticCurvePublicKey.from_encoded_point(_CURVE, peer_key)
            )
        except ValueError as error:
            raise RecordError(f"the peer sent an invalid public key: {error}") from error
        return Secret(Secret(shared).digest(*sorted((self.public_key, peer_key))))
