"""The proxy for an address: from client.toml or the environment, and never for this machine."""

import os

import pytest

from murmur.protocol.system.proxies import proxy_for


@pytest.mark.parametrize(
    ("url", "configured", "proxy"),
    [
        ("https://a.example:8443", "", "http://env:3128"),
        ("https://a.example:8443", "http://site:8080", "http://site:8080"),
        ("https://inside.example:8443", "", ""),
        ("https://inside.example:8443", "http://site:8080", "http://site:8080"),
        ("http://127.0.0.1:8443", "http://site:8080", ""),
        ("https://localhost:8443", "", ""),
        ("https://[::1]:8443", "", ""),
    ],
)
def test_the_proxy_of_an_address(monkeypatch: pytest.MonkeyPatch, url: str, configured: str, proxy: str):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HTTPS_PROXY", "env:3128")
    monkeypatch.setenv("NO_PROXY", "inside.example")
    assert proxy_for(url, configured) == proxy
