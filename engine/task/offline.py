"""Keeps Hugging Face's libraries off the network in the processes that run a site's task. Imports no torch."""

import os
import re
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager

from murmur.protocol.errors import OperatorError
from murmur.protocol.site_errors import NEEDS_HUB_FILES

from .empty_tokenizers import refuse_empty_tokenizers
from .error_text import headline

OFFLINE = {
    "HF_HUB_OFFLINE": "1",  # transformers, datasets, PEFT and timm follow it
    "USE_HUB_KERNELS": "NO",  # on a GPU, transformers would download code for its layers and run it
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_UPDATE_DOWNLOAD_COUNTS": "0",  # datasets would report each data set that it loads
}
_HUB_ERRORS = {"LocalEntryNotFoundError", "OfflineModeIsEnabled", "EmptyTokenizer"}
# For some files, transformers and PEFT drop the hub's error and raise their own.
_MISSING_FILE = re.compile(r"huggingface\.co|does not appear to have (a file|files) named|Can't find '\w+\.json' at")


def offline_variables() -> dict[str, str]:
    """Return the variables of `OFFLINE`, except those that the site has set itself."""
    return {name: value for name, value in OFFLINE.items() if not os.environ.get(name)}


def switch_off_downloads() -> None:
    """Set the `offline_variables`.

    Call it before the task is imported, because the libraries read most of them once, at their own import.
    """
    os.environ.update(offline_variables())
    refuse_empty_tokenizers()


@contextmanager
def explaining_missing_downloads() -> Generator[None]:
    """Replace the error of a download that is switched off by an OperatorError that names the remedies."""
    try:
        yield
    except Exception as error:
        if not _hub_is_offline() or not any(map(_is_missing_download, _with_causes(error))):
            raise
        raise OperatorError(
            f"{NEEDS_HUB_FILES}: download them once with "
            "`HF_HUB_OFFLINE=0 murmur client check`, or start the agent with HF_HUB_OFFLINE=0. Offered code reads "
            "only the models that it names in full: download each with `hf download NAME` as the agent's user "
            f"({headline(error)})",
            summary=NEEDS_HUB_FILES,
        ) from None


def _hub_is_offline() -> bool:
    return getattr(sys.modules.get("huggingface_hub.constants"), "HF_HUB_OFFLINE", False)


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that led to it, also where `from None` hides them."""
    while error is not None:
        yield error
        error = error.__context__


def _is_missing_download(error: BaseException) -> bool:
    class_names = {error_class.__name__ for error_class in type(error).__mro__}
    if class_names & _HUB_ERRORS:
        return True
    return isinstance(error, OSError | ValueError) and bool(_MISSING_FILE.search(str(error)))
