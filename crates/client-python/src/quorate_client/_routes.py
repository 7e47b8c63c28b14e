"""How to reach a node: its address, its TLS settings, and a proxy from the environment."""

from __future__ import annotations

import base64
import os
import re
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_network
from typing import NamedTuple, Union
from urllib.parse import quote, unquote, urlsplit
from urllib.request import getproxies

import certifi

from ._http import HttpRequest

# What to trust: the default CAs, any certificate, a TLS context, or the CAs in a file or directory.
Verify = Union[bool, ssl.SSLContext, str, os.PathLike[str]]

DEFAULT_PORTS = {"http": 80, "https": 443, "socks5": 1080, "socks5h": 1080}
# The characters that a URL's path may have unescaped (RFC 3986), and the escape character.
PATH_CHARACTERS = "/%:@!$&'()*+,;="


class Address(NamedTuple):
    """The parts of a node's or a proxy's URL."""

    scheme: str
    host: str
    port: int
    path: str
    username: str
    password: str

    @staticmethod
    def parse(url: str) -> Address:
        try:
            parts = urlsplit(url)
            host = (parts.hostname or "").encode("idna").decode()
            port = DEFAULT_PORTS.get(parts.scheme, 0) if parts.port is None else parts.port
            is_valid = re.fullmatch(r"[\w.:%-]+", host) and not (parts.query or parts.fragment)
        except ValueError:
            # Its message may quote the password.
            is_valid = False
        if not is_valid:
            raise ValueError(f"invalid URL '{redact(url)}': expected SCHEME://HOST:PORT")
        path = quote(parts.path, safe=PATH_CHARACTERS)
        username = unquote(parts.username or "")
        password = unquote(parts.password or "")
        return Address(parts.scheme, host, port, path, username, password)

    def host_and_port(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def credentials(self, header: str) -> dict[str, str]:
        """The header for basic authentication, if the URL has a user name or a password."""
        if not (self.username or self.password):
            return {}
        encoded = base64.b64encode(f"{self.username}:{self.password}".encode()).decode()
        return {header: f"Basic {encoded}"}


class Route:
    """Everything that connections and requests to one node's URL have in common."""

    def __init__(self, node: Address, tls: ssl.SSLContext | None, proxy: Address | None) -> None:
        self.node = node
        self.tls = tls
        self.proxy = proxy
        self.proxy_tls = _proxy_tls_context() if proxy and proxy.scheme == "https" else None
        host = node.host_and_port().removesuffix(f":{DEFAULT_PORTS[node.scheme]}")
        self._path_prefix = node.path
        self._headers = {"Host": host, "User-Agent": "quorate-client-python"}
        self._headers |= node.credentials("Authorization")
        # An HTTP proxy forwards plain requests. For TLS it opens a tunnel, and sees no request.
        if proxy and not self.has_socks_proxy and not tls:
            self._path_prefix = f"http://{host}{node.path}"
            self._headers |= proxy.credentials("Proxy-Authorization")

    @property
    def has_socks_proxy(self) -> bool:
        return self.proxy is not None and self.proxy.scheme.startswith("socks")

    def encode(self, request: HttpRequest) -> bytes:
        """Returns the bytes to send. Raises `ValueError` if a header cannot hold its value."""
        method, path, params, headers, content = request
        path = self._path_prefix + path
        return HttpRequest(method, path, params, {**headers, **self._headers}, content).encode()


def find_routes(urls: Sequence[str], verify: Verify) -> dict[str, Route]:
    """Returns the route for each URL. They share a TLS context, which is expensive to create."""
    # The `ssl` module would take an empty path for the system's CAs.
    if not isinstance(verify, (bool, ssl.SSLContext, str, os.PathLike)) or verify == "":
        raise TypeError(f"verify must be an ssl.SSLContext, a bool or a path, not {verify!r}")
    nodes = {url: Address.parse(url) for url in urls}
    needs_tls = any(node.scheme == "https" for node in nodes.values())
    tls = _tls_context(verify) if needs_tls else None
    proxies = getproxies()
    return {
        url: Route(node, tls if node.scheme == "https" else None, _find_proxy(node, proxies))
        for url, node in nodes.items()
    }


def redact(url: str) -> str:
    """Removes the user name and password from a URL, which may be invalid."""
    return re.sub(r"^(\w+://)?.*@", r"\1", url, flags=re.DOTALL)


def _tls_context(verify: Verify) -> ssl.SSLContext:
    if isinstance(verify, ssl.SSLContext):
        return verify
    if verify is False:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        return context
    if verify is True:
        variable = os.environ.get("SSL_CERT_FILE") or os.environ.get("SSL_CERT_DIR")
        verify = variable or certifi.where()
    if os.path.isdir(verify):
        return ssl.create_default_context(capath=verify)
    return ssl.create_default_context(cafile=verify)


def _proxy_tls_context() -> ssl.SSLContext:
    """`verify` is only for nodes. A proxy needs a certificate from a public or system CA."""
    context = ssl.create_default_context()
    context.load_verify_locations(certifi.where())
    return context


def _find_proxy(node: Address, proxies: Mapping[str, str]) -> Address | None:
    """Loopback requests bypass proxies, regardless of `NO_PROXY`."""
    url = proxies.get(node.scheme) or proxies.get("all")
    exceptions = proxies.get("no", "").lower().split(",")
    if not url or _is_loopback(node.host) or any(_matches(node, one.strip()) for one in exceptions):
        return None
    proxy = Address.parse(url if "://" in url else f"http://{url}")
    if proxy.scheme not in DEFAULT_PORTS:
        raise ValueError(
            f"unsupported proxy '{redact(url)}': scheme must be http(s) or socks5(h); "
            f"to bypass it, add {node.host} to NO_PROXY"
        )
    return proxy


def _matches(node: Address, exception: str) -> bool:
    """Whether an entry of `NO_PROXY` covers a node. A domain covers its subdomains."""
    name = exception.removeprefix(f"{node.scheme}://").rstrip("/")
    if not name:
        return False
    with suppress(ValueError):
        return ip_address(node.host) in ip_network(name, strict=False)
    suffix = "." + name.removeprefix("*.").removeprefix(".")
    spellings = (node.host, node.host_and_port())
    return name in ("*", *spellings) or any(one.endswith(suffix) for one in spellings)


def _is_loopback(host: str) -> bool:
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost" or host.endswith(".localhost")
