"""The process in which the site's page runs what `murmur client compare` runs. See `clients.site.comparison_job`."""

import os
import sys
from pathlib import Path

from murmur.clients.settings import load_settings
from murmur.clients.site.comparison_job import MODEL_FILE, Progress
from murmur.engine.task.offline import explaining_missing_downloads, switch_off_downloads
from murmur.protocol.errors import MurmurError

NICENESS = 10  # the agent's rounds come first


def main(directory: Path, folder: Path, run: str) -> int:
    """Compare the model in `folder` at the site in `directory`, report each step there, and return the exit code."""
    os.nice(NICENESS)
    switch_off_downloads()
    from murmur.commands.client.comparison import compare_at_site  # imports torch

    def report(step: str) -> None:
        Progress(step=step).write(folder)

    try:
        with explaining_missing_downloads():
            compare_at_site(load_settings(directory), folder / MODEL_FILE, run, on_step=report)
    except MurmurError as error:
        Progress(error=error.detail).write(folder)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3]))
