"""The TLS certificates of an embedded etcd cluster.

The key of the certificate authority is derived from the run's secret. Each process that knows the secret can therefore
issue its own certificate, and nothing has to be distributed. Members and clients accept only certificates of that
authority. The certificates never expire, because the clocks of the hosts may differ, and they exist only in memory.
"""

import contextlib
import functools
import os
import ssl
from collections.abc import Iterator
from datetime import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from lmres.system.addresses import parse_address
from lmres.system.auth import Secret
from lmres.system.linux import memfd_create

_SCALAR_BYTES = 31
"""Every positive number of this size is a valid key on the curve P-256. Early releases of etcd 3.4 lack Ed25519."""


def issue_certificate(secret: Secret, host: str) -> tuple[bytes, bytes]:
    """Return the authority's certificate, and a new certificate for a host followed by its private key, both as PEM."""
    scalar = int.from_bytes(secret.digest(b"etcd authority")[:_SCALAR_BYTES], "big") + 1
    authority_key = ec.derive_private_key(scalar, ec.SECP256R1())
    authority_name = _name(f"lmres {secret.digest(b'etcd name').hex()[:16]}")
    builder = x509.CertificateBuilder(
        issuer_name=authority_name, not_valid_before=datetime(1970, 1, 2), not_valid_after=datetime(9999, 1, 1)
    )

    def sign(name: x509.Name, key: ec.EllipticCurvePrivateKey, extension: x509.ExtensionType) -> bytes:
        subject = builder.subject_name(name).public_key(key.public_key()).serial_number(x509.random_serial_number())
        certificate = subject.add_extension(extension, critical=True).sign(authority_key, hashes.SHA256())
        return certificate.public_bytes(Encoding.PEM)

    address = parse_address(host)
    host_names = x509.SubjectAlternativeName([x509.DNSName(host) if address is None else x509.IPAddress(address)])
    host_key = ec.generate_private_key(ec.SECP256R1())
    return (
        sign(authority_name, authority_key, x509.BasicConstraints(ca=True, path_length=0)),
        sign(_name("lmres"), host_key, host_names)
        + host_key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )


def _name(organization: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, organization)])


@contextlib.contextmanager
def memory_file(content: bytes) -> Iterator[tuple[int, str]]:
    """Yield the descriptor of a file in memory, and its path for each process that has that descriptor."""
    with os.fdopen(memfd_create("lmres-tls"), "wb") as file:
        file.write(content)
        file.flush()
        yield file.fileno(), f"/proc/self/fd/{file.fileno()}"


@functools.lru_cache(maxsize=4)
def client_context(secret: Secret) -> ssl.SSLContext:
    """Return the TLS settings for connections to the cluster that has this secret."""
    authority, identity = issue_certificate(secret, "client")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False  # the authority vouches only for this run, and a member may have several names
    context.load_verify_locations(cadata=authority.decode())
    with memory_file(identity) as (_, path):
        context.load_cert_chain(path)
    return context
