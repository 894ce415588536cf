"""Certificates with a chosen validity, for servers that tests check."""

import ipaddress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


@dataclass
class Certificate:
    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey

    @property
    def pem(self):
        return self.certificate.public_bytes(serialization.Encoding.PEM).decode()

    @property
    def expiry(self):
        """In Unix seconds."""
        return self.certificate.not_valid_after_utc.timestamp()

    def write(self, path, *chain):
        """Writes the key, the certificate and the further ones that a server sends to one file."""
        key = self.key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        path.write_text(key.decode() + "".join(certificate.pem for certificate in (self, *chain)))
        return path


def issue(name, days_left, issuer=None, *, is_authority=False):
    """Returns a certificate that has been valid for 100 days. That of `localhost` is also for 127.0.0.1."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=issuer.certificate.subject if issuer else subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=(now - timedelta(days=100)).replace(tzinfo=None),
        not_valid_after=(now + timedelta(days=days_left, hours=1)).replace(tzinfo=None),
    ).add_extension(x509.BasicConstraints(ca=is_authority, path_length=None), critical=True)

    if not is_authority:
        names = [x509.DNSName(name)]
        if name == "localhost":
            names.append(x509.IPAddress(ipaddress.ip_address("127.0.0.1")))
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return Certificate(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)
