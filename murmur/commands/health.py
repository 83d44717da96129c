"""`murmur coordinator health` and `murmur client health`: one line and an exit code, for containers."""

from pathlib import Path
from typing import Annotated

import typer

from murmur.commands.client.consent import HERE, Site
from murmur.commands.output import exit_on_error, out, plain
from murmur.protocol.errors import Unavailable

TIMEOUT_S = 10.0


def coordinator_health(
    data: Annotated[Path | None, typer.Option("--data", help="data folder of a coordinator on this machine")] = None,
) -> None:
    """Check that the coordinator on this machine answers and is ready. Exit code 4 if not."""
    with exit_on_error():
        out.print(plain(check_readiness(data)))


def client_health(directory: Site = HERE) -> None:
    """Check that this folder's agent is running, whether it is approved or not. Exit code 4 if not."""
    from murmur.clients.agent.process import agent_pid

    with exit_on_error():
        pid = agent_pid(directory)
        if pid is None:
            raise Unavailable(f"no agent is running in {directory}")
        out.print(f"running, process {pid}")


def check_readiness(data: Path | None) -> str:
    """Ask the coordinator whether it is ready, and return a line that says so.

    Raises:
        Unavailable: It does not answer, or is not ready.
    """
    import ssl

    import httpx

    from murmur.client import find_access
    from murmur.client.access import tls_context
    from murmur.client.transport import TO_TRUST
    from murmur.protocol.system.connection_failures import describe_failure

    access = find_access(data)
    url = access.local or access.url  # `local` is set only on the coordinator's machine
    try:
        context = tls_context(access) or ssl.create_default_context()
        with httpx.Client(verify=context, timeout=TIMEOUT_S, trust_env=False) as http:
            # The URL may be a local one, but a certificate that the operator supplied has only the public name.
            response = http.get(f"{url}/healthz/ready", extensions={"sni_hostname": httpx.URL(access.url).host})
        why_not_ready = response.json()["troubles"]
    except httpx.TransportError as error:
        failure = describe_failure(error, url, proxy="", to_trust=TO_TRUST)
        raise Unavailable(f"{url} cannot be reached: {failure}") from None
    except (httpx.HTTPError, OSError, ValueError, KeyError, TypeError) as error:
        raise Unavailable(f"{url} cannot be reached: {error or type(error).__name__}") from None

    if why_not_ready or response.status_code != 200:
        raise Unavailable(f"{url} is not ready: {'; '.join(map(str, why_not_ready)) or response.status_code}")
    return f"{url} is ready"
