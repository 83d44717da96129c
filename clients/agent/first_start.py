"""The first start of an agent in a container: it enrolls with an invitation from a variable, later starts only join."""

import logging
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system import environment

from ..settings import FILE, JOIN, VARIABLES, variables
from .enrolment import enrol

log = logging.getLogger(__name__)


def enrol_once(directory: Path) -> None:
    """Enroll with MURMUR_CLIENT_JOIN and MURMUR_CLIENT_NAME, unless the client is enrolled or has no invitation.

    client.toml then has only what the invitation says: all else stays in the variables, which may change.
    """
    join = environment.variable(VARIABLES + JOIN)
    if not join or (directory / FILE).exists():
        return

    from_environment = variables()
    if "name" not in from_environment:
        raise OperatorError(f"{VARIABLES}JOIN is set, but {VARIABLES}NAME is not: set the name in the invitation")
    proxy_ca = from_environment.get("proxy_ca")
    enrolled = enrol(
        join,
        directory,
        name=str(from_environment["name"]),
        proxy=str(from_environment.get("proxy", "")),
        proxy_ca=directory / str(proxy_ca) if proxy_ca else None,
    )
    log.info("enrolled", extra={"client": enrolled.client, "fingerprint": enrolled.fingerprint})
