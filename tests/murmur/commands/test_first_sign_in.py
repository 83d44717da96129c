"""An admin's first steps with a coordinator on this machine: its certificate, the sign-in page and an invitation."""

import hashlib
import re
import shlex
import ssl
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from ...command import murmur
from ...forked import running
from ...waiting import wait_until

pytestmark = pytest.mark.slow


class Served(NamedTuple):
    data: Path
    url: str
    output: str


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    folder = tmp_path_factory.mktemp("first")
    log = folder / "output"
    with running("coordinator", "serve", "--data", folder / "data", "--port", "0", log=log):
        wait_until(lambda: "--tls-key" in log.read_text(), 60, "the explanation of the warning", log=log)
        url = re.search(r"coordinator at (\S+)", log.read_text())[1]
        yield Served(folder / "data", url, log.read_text())


@pytest.mark.release
def test_serve_prints_the_fingerprint_of_the_certificate_that_browsers_see(served):
    address = httpx.URL(served.url)
    certificate = ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((address.host, address.port)))
    assert hashlib.sha256(certificate).hexdigest() in served.output


@pytest.mark.release
def test_the_printed_authority_verifies_the_sign_in_page_whose_command_gives_a_link(served):
    assert "import" not in served.output  # the CA is not limited to the coordinator's names
    trust = ssl.create_default_context(cafile=served.data / "tls" / "ca.pem")
    with httpx.Client(verify=trust, trust_env=False, timeout=60) as browser:
        assert "murmur coordinator login" in browser.get(f"{served.url}/login").text
        link = murmur("coordinator", "login", "--data", served.data).out.strip()
        assert "Sign in as operator" in browser.get(link).text


def test_a_local_invitation_has_no_warning_and_its_client_waits_for_approval(served, tmp_path):
    invited = murmur("coordinator", "invite", "lyon", "--data", served.data)
    assert "restart" not in invited.err.lower() and "Run this command on this machine" in invited.err

    enroll = shlex.split(invited.out)[1:]
    (tmp_path / "task.py").write_text("class Task: ...")
    enrolled = murmur(*enroll, "--dir", tmp_path / "lyon", "--task", f"t={tmp_path}/task.py:Task")
    assert enrolled.code == 0, enrolled.err

    listed = murmur("coordinator", "clients", "--data", served.data).out
    assert "away" not in listed and "Waiting for approval: lyon" in listed
    murmur("coordinator", "approve", "lyon", "--data", served.data)
    assert "Waiting for approval" not in murmur("coordinator", "clients", "--data", served.data).out
