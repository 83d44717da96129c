"""Squid on a test host, as a hospital runs it: with tunnels only to port 443, and perhaps with TLS inspection."""

from .network import Host

URL = "http://proxy.test:3128"
CONFIGURATION = """
acl https port 443
http_access deny CONNECT !https
http_access allow all
cache deny all
cache_mem 8 MB
max_filedescriptors 1024
pinger_enable off
shutdown_lifetime 0 seconds
visible_hostname proxy.test
pid_filename none
cache_log /tmp/cache.log
access_log stdio:/tmp/access.log
"""
INSPECTION = """
http_port 3128 ssl-bump tls-cert=/home/user/ca.pem tls-key=/home/user/ca.key
sslcrtd_program /usr/lib/squid/security_file_certgen
sslcrtd_children 1
tls_outgoing_options cafile=/home/user/trusted.pem
acl first_step at_step SslBump1
ssl_bump peek first_step
ssl_bump bump all
"""


def make_ca(host: Host, name: str) -> str:
    """Create ca.pem and ca.key on a host, and return the certificate."""
    usage = "-addext keyUsage=keyCertSign,digitalSignature"
    host.run(f"openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -subj '/CN={name}' {usage}")
    host.run("chmod a+r ca.key")
    return (host.home / "ca.pem").read_text()


def start(host: Host, *, inspect_trusting: str = "") -> None:
    """Start Squid. With the CAs that it is to trust, it inspects TLS with the CA of `make_ca`."""
    host.write("trusted.pem", inspect_trusting)
    host.write("squid.conf", CONFIGURATION + (INSPECTION if inspect_trusting else "http_port 3128\n"))
    host.write("squid.log", "")
    host.start("squid -N -d 1 -f squid.conf", "squid")
    host.wait_for("squid", "Accepting ")


def allow_only_proxy(site: Host, coordinator: Host) -> None:
    site.run(f"ip route add prohibit {coordinator.address}", root=True)
