"""The addresses, credentials and timeouts of a client, from arguments and from the environment."""

import ipaddress
import os
import re
import ssl
from collections.abc import Mapping, Sequence
from urllib.parse import urlsplit

from ._errors import IncompleteResponse, StoreError, WrongAddress
from ._requests import Consistency, Duration, check_level, check_type, header, seconds

# A node keeps the result of an Idempotency-Key for ten minutes. A later retry could be applied
# again.
TIMEOUT_MAX = 540
DEV_NODES = "127.0.0.1:8001,127.0.0.1:8002,127.0.0.1:8003"


class Address:
    """A node's URL, with the TLS context and credentials needed to reach it."""

    def __init__(self, url: str, token: str | None, tls: ssl.SSLContext | None) -> None:
        parts = urlsplit(url)
        if (
            parts.scheme not in ("http", "https")
            or not parts.hostname
            or parts.port == 0
            or re.search(r"[\s@,]", parts.netloc)
        ):
            raise ValueError(
                f"expected an address such as host:8001 or https://host:8001, got {url!r}"
            )

        self.tls = tls if parts.scheme == "https" else None
        self.host = parts.hostname
        self.port = parts.port or (443 if self.tls else 80)
        self.path = parts.path.rstrip("/")
        self.url = f"{parts.scheme}://{parts.netloc}{self.path}"
        self.headers = (
            {"Authorization": f"Bearer {header('token', token.strip())}"} if token else {}
        )

    def error(self, cause: BaseException, was_sent: bool) -> StoreError:
        """Returns the error for an attempt without a response."""
        if isinstance(cause, ssl.SSLCertVerificationError):
            return WrongAddress(str(cause), code="untrusted")

        if isinstance(cause, ssl.SSLError) and re.search(
            "WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE|record layer failure", str(cause)
        ):
            error: StoreError = WrongAddress("it does not speak TLS. Try http://")
        else:
            reason = (
                "connection refused"
                if isinstance(cause, ConnectionRefusedError)
                else str(cause) or "timed out"
            )
            error = StoreError(f"{self.url}: {reason}")
        error.may_be_applied = was_sent
        return error

    def incomplete_response(self, cause: BaseException) -> StoreError:
        reason = str(cause) or "timed out"
        error = IncompleteResponse(f"{self.url}: the response was incomplete: {reason}")
        error.may_be_applied = True
        return error


def find_addresses(
    hosts: str | Sequence[str] | None,
    token: str | None,
    ca_file: str | None,
    variables: Mapping[str, str],
) -> list[Address]:
    """Resolves the nodes' addresses, filling in missing arguments from `variables`."""
    if hosts is None:
        hosts = [_expand(address) for address in _split(variables.get("A3_HOST") or DEV_NODES)]
    check_type("token", token or "", str)
    ca_file = ca_file or variables.get("A3_CA_FILE") or variables.get("CLUSTER_CA") or None
    env_token = variables.get("A3_TOKEN") if token is None else None

    addresses = []
    tls = None
    for url in _split(hosts):
        if "://" not in url:
            is_secured = token or ca_file or (env_token and not _is_local("//" + url))
            url = f"{'https' if is_secured else 'http'}://{url}"
        if has_tls := urlsplit(url).scheme == "https":
            tls = tls or ssl.create_default_context(cafile=ca_file)

        # Like the CLI, a client never lets A3_TOKEN leave this machine without TLS.
        addresses.append(
            Address(url, token or (env_token if has_tls or _is_local(url) else None), tls)
        )

    if not addresses:
        raise ValueError("expected addresses such as host:8001 or https://host:8001, got none")
    return addresses


class Settings:
    """A client's validated options."""

    def __init__(
        self,
        addresses: list[Address],
        timeout: Duration,
        attempt_timeout: Duration | None,
        consistency: Consistency | None,
        fail_fast: bool,
        cancel_on_close: bool,
    ) -> None:
        self.addresses = addresses
        self.timeout = seconds("timeout", timeout)
        if attempt_timeout is None:  # Leave time to try other nodes if one does not respond.
            short_attempt = min(3, 0.4 * self.timeout)
            attempt = short_attempt if len(addresses) > 1 else 3
        else:
            short_attempt = attempt = seconds("attempt_timeout", attempt_timeout)
        self.attempt_timeout = min(attempt, self.timeout)
        self.first_try_timeout = min(short_attempt, self.timeout)
        """The time of one attempt if the caller has a fallback, which is like another address."""
        if not 0 < self.timeout <= TIMEOUT_MAX or self.attempt_timeout <= 0:
            raise ValueError(f"timeouts must be positive, and timeout at most {TIMEOUT_MAX} s")

        self.consistency = check_level(consistency)
        check_type("fail_fast", fail_fast, bool)
        check_type("cancel_on_close", cancel_on_close, bool)
        self.fail_fast = fail_fast
        self.cancel_on_close = cancel_on_close


def _split(addresses: str | Sequence[str]) -> list[str]:
    items = addresses.split(",") if isinstance(addresses, str) else list(addresses)
    for address in items:
        check_type("an address", address, str)
    return [address.strip() for address in items if address.strip()]


def _expand(address: str) -> str:
    """Expands the short forms of A3_HOST: a port, or a node of the default `a3 dev`."""
    if node := re.fullmatch(r"n?([1-5]?\d)", address):
        if os.environ.get("A3_DEV_DIR"):
            raise ValueError(
                f"A3_HOST contains {address!r}, whose port depends on A3_DEV_DIR. "
                "Use the address that `a3 dev ls` prints"
            )
        return f"127.0.0.1:{8000 + int(node[1])}"
    return re.sub(r"^(https?://)?:?(\d+)$", r"\g<1>127.0.0.1:\2", address)


def _is_local(url: str) -> bool:
    host = urlsplit(url).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
