"""Creates the TLS contexts that verify the other side's certificate, and explains failed handshakes.

Invariants: OpenSSL always verifies the chain and its dates. If a CA file is given, the system's certificates are never
trusted, whatever the file contains.
"""

import functools
import logging
import os
import ssl
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

_log = logging.getLogger("raftq.client")

#: Substring of an OpenSSL error -> hint about the X.509 extension that the certificate lacks.
_EXTENSION_HINTS: Final = {
    "certificate purpose": (
        "its extendedKeyUsage needs serverAuth, and between nodes clientAuth too; its keyUsage needs digitalSignature"
    ),
    "invalid ca certificate": "the certificate of its CA needs basicConstraints with CA:TRUE",
    "is not valid for": "use a name or address in its subjectAltName, or add this one there",
}


if TYPE_CHECKING:
    _StandardContext = ssl.SSLContext
else:  # truststore and gevent replace `ssl.SSLContext` with subclasses
    _StandardContext = next(base for base in ssl.SSLContext.__mro__ if base.__module__ == "ssl")


class _CaFileContext(_StandardContext):
    """A context of the standard library, even if the program has replaced `ssl.SSLContext`, before or afterwards.

    The replacement of `truststore.inject_into_ssl` would trust the system's certificates too.
    """

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """aiohttp turns verification off for a context that is no instance of the current `ssl.SSLContext`."""
        return ssl.SSLContext

    @property  # type: ignore[override]
    def verify_flags(self) -> ssl.VerifyFlags:
        return ssl.VerifyFlags(_NATIVE_FLAGS.__get__(self))

    @verify_flags.setter
    def verify_flags(self, flags: ssl.VerifyFlags) -> None:
        """The standard setter calls itself forever if `ssl.SSLContext` has been replaced."""
        _NATIVE_FLAGS.__set__(self, flags)


_NATIVE_FLAGS: Any = vars(_StandardContext.__mro__[1])["verify_flags"]


class TrustStore:
    """Provides the TLS context for new connections, and reloads it when the CA file changes.

    ca_file: as in `create_context`. Raises ValueError for an unusable file. If the file becomes unusable later, the
    previous context stays in use, and a warning is logged.
    """

    def __init__(self, ca_file: str | Path | None) -> None:
        self._file = None if ca_file is None else Path(ca_file).absolute()
        if self._file is not None:
            self._file_stamp = file_stamp(self._file)
            self._context = create_context(self._file)

    def context(self) -> ssl.SSLContext:
        if self._file is None:
            return _system_context(ssl.SSLContext)
        if (found := file_stamp(self._file)) != self._file_stamp:
            try:
                self._context = create_context(self._file)
            except ValueError as error:
                _log.warning("the previous CA certificates are still in use: %s", error)
            self._file_stamp = found  # last, for `is_current`
        return self._context

    def is_current(self, context: ssl.SSLContext) -> bool:
        """Return whether new connections would use this context. Any thread may ask."""
        if self._file is None:
            return context is _system_context(ssl.SSLContext)
        return file_stamp(self._file) == self._file_stamp and context is self._context


def create_context(ca_file: str | Path | None) -> ssl.SSLContext:
    """Return a context that trusts only the CA certificates in the file, or the system's if it is None.

    Raises ValueError.
    """
    if ca_file is None:
        context = normalize_verify_flags(ssl.create_default_context())
        context.set_alpn_protocols(["http/1.1"])  # like the default context of aiohttp
        return context
    from raftq.common import text_files  # a client without a CA file does not need it

    context = _CaFileContext(ssl.PROTOCOL_TLS_CLIENT)  # this protocol verifies the chain and the host name
    if (key_log := os.environ.get("SSLKEYLOGFILE")) and not sys.flags.ignore_environment:
        context.keylog_filename = key_log  # like a default context
    try:
        data = Path(ca_file).read_bytes()
        pem = text_files.without_mark(data)
        if pem == data:
            context.load_verify_locations(cafile=ca_file)
        else:
            context.load_verify_locations(cadata=pem.decode("ascii", "ignore"))  # only comments have other characters
    except (ssl.SSLError, ValueError) as error:
        raise _no_certificate_error(ca_file) from error
    except OSError as error:
        raise ValueError(f"cannot read the CA file {ca_file}: {error.strerror}") from error
    if not context.cert_store_stats()["x509"]:  # the file has only revocation lists
        raise _no_certificate_error(ca_file)
    return normalize_verify_flags(context)


def normalize_verify_flags(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make the context accept the same certificates with every version of Python, and return it.

    Python 3.13 changed two defaults. It refuses certificates without certain extensions, which no check needs and many
    authorities leave out; that is turned off here. It also trusts an intermediate CA in the CA file without its root;
    that is turned on here.
    """
    context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
    return context


def handshake_failure_reason(error: ssl.SSLError) -> str:
    """Return why a handshake failed, in the words of OpenSSL."""
    verified: str = getattr(error, "verify_message", "")
    return verified.rstrip(".") or (error.reason or str(error)).lower().replace("_", " ")


def extension_hint(error: ssl.SSLError) -> str | None:
    """Return a hint about the missing certificate extension, if that is why a handshake failed."""
    why = handshake_failure_reason(error).lower()
    return next((extension for part, extension in _EXTENSION_HINTS.items() if part in why), None)


def file_stamp(path: Path) -> tuple[int, ...] | None:
    """Return file metadata that changes whenever the file does, or None if there is no file.

    It follows symbolic links, which Kubernetes replaces to renew mounted files.
    """
    try:
        found = path.stat()
    except OSError as error:
        if error.errno is None:  # a signal handler has raised it, such as a TimeoutError
            raise
        return None
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


@functools.cache
def _system_context(_context_class: type) -> ssl.SSLContext:
    """Cached for each class, since aiohttp verifies nothing with a context whose class has been replaced."""
    return create_context(None)


def _no_certificate_error(ca_file: str | Path) -> ValueError:
    return ValueError(f"{ca_file} contains no certificate in PEM: name the file with the CA certificate of the nodes")
