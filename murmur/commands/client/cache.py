"""`murmur client clear-cache`."""

from rich import filesize

from murmur.commands.client.consent import HERE, Site
from murmur.commands.output import exit_on_error, out


def clear_cache(directory: Site = HERE) -> None:
    """Delete the data that built-in tasks have prepared. The next check or run prepares it again."""
    from murmur.clients.settings import load_settings
    from murmur.clients.site import prepared_data

    with exit_on_error():
        deleted_bytes = prepared_data.clear_cache(load_settings(directory))
    out.print(f"Deleted {filesize.decimal(deleted_bytes)} of prepared data.")
