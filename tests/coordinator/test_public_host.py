"""Invitations with a public host can work: the coordinator listens there, with a certificate for it."""

import datetime as dt
import tomllib

import pytest

from murmur.coordinator import tls
from murmur.coordinator.backup import record_settings
from murmur.coordinator.data_folder import LAST_SETTINGS
from murmur.coordinator.serve import _invitation_obstacle
from murmur.coordinator.settings import Settings


@pytest.mark.parametrize(
    ("flags", "address"),
    [
        ({}, "127.0.0.1"),
        ({"public_host": "localhost"}, "127.0.0.1"),
        ({"public_host": "hub.example"}, "0.0.0.0"),
        ({"public_host": "2001:db8::1"}, "::"),
        ({"public_host": "hub.example", "host": "127.0.0.1"}, "127.0.0.1"),
        ({"public_host": "hub.example", "insecure_http": True}, "127.0.0.1"),
        ({"public_host": "hub.example", "trusted_proxies": "127.0.0.1"}, "127.0.0.1"),
        ({"public_url": "https://hub.example"}, "127.0.0.1"),
    ],
)
def test_the_address_to_listen_on_also_after_a_restore(flags, address, tmp_path):
    settings = Settings.read(data=tmp_path, **flags)
    assert settings.listen_host == address
    record_settings(settings)
    recorded = tomllib.loads((tmp_path / LAST_SETTINGS).read_text()).get("coordinator", {})
    assert Settings.read(**recorded).listen_host == address


@pytest.mark.parametrize(
    ("host", "works"),
    [("Hub.example", True), ("a.lab.example", True), ("a.b.lab.example", False), ("other.example", False)],
)
def test_no_invitation_names_a_host_that_the_certificate_lacks(host, works, tmp_path):
    files = tls.ensure(tmp_path, ("hub.example", "*.lab.example"), now=dt.datetime.now(dt.UTC))
    obstacle = _invitation_obstacle(Settings(public_host=host, tls_cert=files.chain, tls_key=files.key))
    assert (obstacle == "") == works
