"""Writes certificates and keys."""

import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from devtools.harness.cluster import wait_until

PEM = serialization.Encoding.PEM


def new_key():
    return ec.generate_private_key(ec.SECP256R1())


def write_key(path, key):
    path.touch(0o600)
    path.write_bytes(key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()))


def write_certificate(path, key, days_old, days_left):
    now, name = datetime.datetime.now(datetime.UTC), x509.Name.from_rfc4514_string("CN=node")
    start, end = now - datetime.timedelta(days_old), now + datetime.timedelta(days_left)
    builder = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), start, end)
    path.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(PEM))
    return path.read_text()


def wait_problem(node, text):
    wait_until(lambda: text in str(node.status()["problems"]), 30, f"the problems have {text}")
