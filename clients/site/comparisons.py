"""The newest result of `murmur client compare` for each task, kept for the site's page."""

from pydantic import ValidationError

from murmur.protocol.errors import OperatorError
from murmur.protocol.evaluation.comparison import SiteComparison
from murmur.protocol.system.files import whole_file

from ..settings import Settings


def keep_comparison(settings: Settings, comparison: SiteComparison) -> None:
    """Store a comparison in the client's folder, replacing the earlier one of its task."""
    with whole_file(settings.directory / f"comparison.{comparison.task}.json") as file:
        file.write(comparison.model_dump_json().encode())


def kept_comparisons(settings: Settings) -> list[SiteComparison]:
    """Return the stored comparison of each task. Raise OperatorError if a file is damaged."""
    paths = sorted(settings.directory.glob("comparison.*.json"))
    try:
        return [SiteComparison.model_validate_json(path.read_bytes()) for path in paths]
    except ValidationError:
        raise OperatorError(f"a comparison.*.json in {settings.directory} is damaged: delete it") from None
