"""`murmur client clear-cache`."""

from __future__ import annotations

from murmur.commands.client.consent import HERE, Site
from murmur.commands.output import exit_on_error, out


def clear_cache(directory: Site = HERE) -> None:
    """Delete the data that built-in tasks have prepared. The next check or run prepares it again."""
    from murmur.clients.checks.site_check import size_text
    from murmur.clients.settings import load_settings
    from murmur.clients.site import prepared_data

    with exit_on_error():
        deleted_bytes = prepared_data.clear_cache(load_settings(directory))
    out.print(f"Deleted {size_text(deleted_bytes)} of prepared data.")
