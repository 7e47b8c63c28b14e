"""TLS, and proxies from the environment, with nodes that require a token."""

from __future__ import annotations

import os
import socket
import ssl
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest
from proxy import Proxy, running_proxy
from quorate_client import Client, NoResponseError, QuorateError, _routes
from test_connections import in_child
from test_interruptions import WAIT_MAX_S, run_program, until
from test_watches import reserve_ports

Connect = Callable[..., Client]
StartProxy = Callable[[str, str], Proxy]

# No resolver knows this name, and the client does not take it for this machine.
REMOTE = "node.test"


class Node:
    """A cluster of one node, with the bucket `b`."""

    def __init__(
        self, stack: ExitStack, binary: str, folder: Path, certificate: Path | None
    ) -> None:
        # A server reads variables whose names begin with QUORATE_ as settings.
        env = {name: text for name, text in os.environ.items() if "QUORATE_" not in name}
        port_lock, base = reserve_ports()
        stack.enter_context(port_lock)
        init = [binary, "init", str(folder), "--nodes", "1", "--base-port", str(base)]
        subprocess.run(init, env=env, check=True, capture_output=True)
        command = [binary, "server", "--config", f"{folder}/node-1.toml"]
        if certificate:
            key = certificate.with_suffix(".key")
            command += [f"--http-certificate={certificate}", f"--http-key={key}"]
        process = stack.enter_context(subprocess.Popen(command, env=env))
        stack.callback(process.kill)
        self.token = (folder / "client/token.header").read_text().split()[-1]
        self._scheme = "https" if certificate else "http"
        self.port = base + 1
        until(self._create_bucket, "the node is not ready")

    def url(self, host: str = "127.0.0.1") -> str:
        return f"{self._scheme}://{host}:{self.port}"

    def _create_bucket(self) -> bool:
        client = Client(self.url(), token=self.token, verify=False)
        with client, suppress(QuorateError):
            return bool(client.bucket("b").ensure())
        return False


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A self-signed certificate for `REMOTE` and 127.0.0.1, with its key beside it."""
    file = tmp_path_factory.mktemp("tls") / "https.pem"
    command = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256".split()
    command += ["-subj", "/CN=test", "-addext", f"subjectAltName=DNS:{REMOTE},IP:127.0.0.1"]
    command += ["-out", str(file), "-keyout", str(file.with_suffix(".key"))]
    subprocess.run(command, check=True, capture_output=True)
    return file


@pytest.fixture(scope="module")
def by_scheme(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory, certificate: Path
) -> Iterator[dict[str, Node]]:
    binary = pytestconfig.getoption("binary")
    if not binary:
        pytest.skip("give the path of quorate with --binary=PATH")
    folder = tmp_path_factory.mktemp("nodes")
    with ExitStack() as stack:
        yield {
            "http": Node(stack, binary, folder / "http", None),
            "https": Node(stack, binary, folder / "https", certificate),
        }


@pytest.fixture
def secure(by_scheme: dict[str, Node]) -> Node:
    return by_scheme["https"]


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Removes this machine's proxies and CAs, and keeps `REMOTE` from its resolver."""
    for name in list(os.environ):
        if name.upper().endswith("_PROXY") or name.startswith("SSL_CERT_"):
            monkeypatch.delenv(name)
    resolve = socket.getaddrinfo

    def resolve_locally(host: str, *arguments: Any, **options: Any) -> Any:
        assert host != REMOTE, "the client has bypassed the proxy"
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_locally)


@pytest.fixture
def start_proxy(certificate: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StartProxy]:
    """Starts a proxy with a scheme, and puts its URL into a variable."""

    def start(variable: str, scheme: str) -> Proxy:
        tls = None
        if scheme == "https":
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain(certificate, certificate.with_suffix(".key"))
            monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        proxy = stack.enter_context(running_proxy(tls))
        monkeypatch.setenv(variable, f"{scheme}://ada:p%40ss@{proxy.address}")
        return proxy

    with ExitStack() as stack:
        yield start


def use(client: Client, key: str) -> None:
    """Sends requests over one connection, and watches over another."""
    bucket = client.bucket("b")
    value = os.urandom(300_000)
    with closing(bucket.watch(key)) as watch:
        assert not next(watch)
        bucket.put(key, value)
        assert next(watch).siblings[0].data == value
    assert bucket.get(key).siblings[0].data == value


@pytest.mark.parametrize("trust", ["context", "file", "path", "variable", "anything"])
def test_a_private_ca_can_be_trusted(
    connect: Connect,
    secure: Node,
    certificate: Path,
    key: str,
    trust: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    context = ssl.create_default_context(cafile=certificate)
    context.set_alpn_protocols(["h2", "http/1.1"])
    if trust == "variable":
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    verify = {
        "context": context,
        "file": str(certificate),
        "path": certificate,
        "variable": True,
        "anything": False,
    }
    use(connect(secure.url(), token=secure.token, verify=verify[trust], timeout=WAIT_MAX_S), key)


def test_an_unknown_ca_and_a_wrong_name_are_rejected(
    connect: Connect, secure: Node, certificate: Path
) -> None:
    unknown_ca = connect(secure.url())
    wrong_name = connect(secure.url("localhost"), verify=str(certificate))
    for client in (unknown_ca, wrong_name):
        with pytest.raises(NoResponseError) as raised:
            client.bucket("b").put("k", "x", timeout=0.5)
        # The last attempt may have too little time for a handshake.
        assert "CERTIFICATE_VERIFY_FAILED" in str(raised.value) or raised.value.is_timeout
        assert not raised.value.is_outcome_unknown


@pytest.mark.parametrize("verify", [None, 0, ""])
def test_only_false_turns_verification_off(verify: Any) -> None:
    with pytest.raises(TypeError, match="verify must be"):
        Client(f"https://{REMOTE}", verify=verify)


def test_a_forked_process_leaves_the_tls_connection_of_its_parent_alone(secure: Node) -> None:
    def use_and_close() -> object:
        with client:
            return client.buckets()

    with Client(secure.url(), token=secure.token, verify=False, timeout=WAIT_MAX_S) as client:
        buckets = client.buckets()
        [connection] = client._inner._sender.transport.pool()._idle
        assert in_child(use_and_close) == buckets
        assert client.buckets() == buckets
        assert list(client._inner._sender.transport.pool()._idle) == [connection]


def test_a_watch_over_tls_does_not_block_other_greenlets(
    secure: Node, certificate: Path, key: str
) -> None:
    run_program("greenlets.py", "watch", secure.url(), key, secure.token, str(certificate))


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize("proxy_scheme", ["http", "https", "socks5", "socks5h"])
def test_requests_and_watches_use_a_proxy(
    connect: Connect,
    by_scheme: dict[str, Node],
    certificate: Path,
    start_proxy: StartProxy,
    key: str,
    scheme: str,
    proxy_scheme: str,
) -> None:
    node = by_scheme[scheme]
    is_socks = proxy_scheme.startswith("socks")
    proxy = start_proxy("ALL_PROXY" if is_socks else f"{scheme.upper()}_PROXY", proxy_scheme)
    options = {"token": node.token, "verify": str(certificate), "timeout": WAIT_MAX_S}
    use(connect(node.url(REMOTE), **options), key)
    assert len(proxy.greetings) == 2
    for greeting in proxy.greetings:
        if is_socks:
            assert greeting == f"SOCKS ada:p@ss {REMOTE}"
            continue
        assert "\r\nProxy-Authorization: Basic YWRhOnBAc3M=\r\n" in greeting
        if scheme == "https":
            assert greeting.startswith(f"CONNECT {REMOTE}:{node.port} ")
            assert node.token not in greeting
        else:
            assert greeting.split()[1].startswith(f"{node.url(REMOTE)}/v1/")


@pytest.mark.parametrize("proxy_scheme", ["http", "socks5"])
def test_a_write_without_a_tunnel_was_not_applied(
    connect: Connect, secure: Node, start_proxy: StartProxy, proxy_scheme: str
) -> None:
    proxy = start_proxy("ALL_PROXY", proxy_scheme)
    proxy.refuses = True
    with pytest.raises(NoResponseError) as raised:
        connect(secure.url(REMOTE), verify=False, timeout=0.5).bucket("b").put("k", "x")
    assert proxy.greetings and not raised.value.is_outcome_unknown


@pytest.mark.parametrize("proxy_scheme", ["http", "socks5", "socks4"])
def test_no_proxy_is_used_for_this_machine(
    connect: Connect, url: str, key: str, start_proxy: StartProxy, proxy_scheme: str
) -> None:
    proxy = start_proxy("ALL_PROXY", proxy_scheme)
    assert not connect(url).bucket("client-test").get(key)
    assert not proxy.greetings


@pytest.mark.parametrize(
    ("no_proxy", "host", "is_direct"),
    [
        ("", "a.test", False),
        ("other.test, *", "a.test", True),
        ("other.test, A.test", "a.test", True),
        ("a.test", "node.a.test", True),
        ("a.test", "nota.test", False),
        (".a.test", "node.a.test", True),
        (".a.test", "a.test", False),
        ("*.a.test", "node.a.test", True),
        ("*.a.test", "nota.test", False),
        ("a.test:7401", "a.test", True),
        ("a.test:7402", "a.test", False),
        ("http://a.test", "a.test", True),
        ("https://a.test", "a.test", False),
        ("192.0.2.1", "192.0.2.1", True),
        ("192.0.2.1", "192.0.2.11", False),
        ("192.0.2.1/32", "192.0.2.1", True),
        ("192.0.2.0/24", "192.0.2.11", True),
        ("192.0.2.0/29", "192.0.2.11", False),
        ("192.0.2.0/24", "a.test", False),
        ("192.0.2.0/24, 2001:db8::/32", "[2001:db8::1]", True),
        ("2001:db8::1", "[2001:db8::1]", True),
        ("", "[::1]", True),
        ("", "app.localhost", True),
    ],
)
def test_no_proxy_lists_the_hosts_to_reach_directly(
    no_proxy: str, host: str, is_direct: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HTTP_PROXY", "proxy.test:3128")
    monkeypatch.setenv("NO_PROXY", no_proxy)
    [route] = _routes.find_routes([f"http://{host}:7401"], verify=True).values()
    assert (route.proxy is None) == is_direct


def test_an_unsupported_proxy_is_named_without_its_password(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("ALL_PROXY", "socks4://ada:secret@proxy.test:1080")
    with pytest.raises(ValueError, match="unsupported proxy 'socks4://proxy.test:1080'"):
        Client(f"http://{REMOTE}")
