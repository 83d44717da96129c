"""A site enrolls behind TLS inspection, and sites follow their coordinator to another name and certificate."""

import re

import pytest

from ..waiting import wait_until
from . import squid
from .network import Network

pytestmark = pytest.mark.release

ISSUE = (
    "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out chain.pem -subj /CN=new.test -CA ca.pem "
    "-CAkey ca.key -addext subjectAltName=DNS:new.test -addext basicConstraints=CA:FALSE"
)


def test_each_message_leads_through_inspection_and_sites_follow_a_move(network: Network):
    hub, proxy, bern, oslo = map(network.power_on, ("hub", "proxy", "bern", "oslo"))
    network.publish("new", hub.address)
    next_ca = squid.make_ca(hub, "University CA")
    hub.run(ISSUE)
    announce = "env MURMUR_NEXT_URL=https://new.test MURMUR_NEXT_CA=ca.pem"
    hub.start(f"{announce} murmur coordinator serve --public-host hub.test --port 443", "serve")
    oslo.write("hospital.pem", squid.make_ca(proxy, "Hospital CA"))
    squid.allow_only_proxy(oslo, hub)
    squid.start(proxy, inspect_trusting=next_ca)
    hub.wait_for("serve", "sign in")
    bern_line, oslo_line = re.findall("^murmur .*", hub.run("murmur coordinator invite bern oslo"), re.MULTILINE)
    oslo_line += f" --proxy {squid.URL}"

    assert "must trust the coordinator's CA" in " ".join(oslo.attempt(oslo_line).stdout.split())
    proxy.stop("squid")
    squid.start(proxy, inspect_trusting=next_ca + (hub.home / "murmur-data/tls/ca.pem").read_text())
    refusal = " ".join(oslo.attempt(oslo_line).stdout.split())
    assert "'Hospital CA' is not trusted" in refusal
    assert "--proxy-ca" in refusal
    oslo.run(f"{oslo_line} --proxy-ca hospital.pem; rm hospital.pem")
    bern.run(bern_line)

    hub.run("yes | murmur coordinator approve bern oslo")
    for site in (bern, oslo):
        site.start("murmur client join", "agent")
    for site in (bern, oslo):
        site.wait_for("agent", "does not work yet")
    wait_until(lambda: "Informed of the move: bern, oslo" in hub.run("murmur coordinator clients"), 60, "both sites")

    hub.stop("serve")
    hub.start(
        "murmur coordinator serve --public-host new.test --port 443 --tls-cert chain.pem --tls-key key.pem", "new"
    )
    hub.wait_for("new", "sign in")
    assert "MURMUR_CA" in hub.attempt("murmur coordinator clients").stdout
    hub.run("export MURMUR_CA=ca.pem; murmur coordinator clients; murmur coordinator health")
    for site in (bern, oslo):
        site.wait_for("agent", "followed the coordinator's move")
        site.wait_for("agent", "coordinator reachable again url=https://new.test")
        assert "https://new.test answers" in site.attempt("murmur client status").stdout
