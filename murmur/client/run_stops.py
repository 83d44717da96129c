"""Stops a run for a caller that only needs it to be over."""

from murmur.client import Client
from murmur.protocol.errors import Conflict


def stop_unless_over(client: Client, run: str) -> bool:
    """Stop a run, and return False if it had already ended.

    Reading its state first would not do, because the run can end between the two requests.
    """
    try:
        client.stop_run(run)
    except Conflict:
        return False
    return True
