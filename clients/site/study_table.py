"""A site's table for a study, cleaned and without identifiers, as a file that task code can read."""

from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.system.commands import command_line
from murmur.tables.check import check_site, refuse_red_columns
from murmur.tables.clean_table import write_clean_table
from murmur.tables.study import load_mapping_and_dictionary

from ..settings import Settings


def write_study_table(settings: Settings, study: str, path: Path) -> None:
    """Write the site's table in the names, units and categories of a study, as a CSV file that only this user can read.

    The rows are the table's current ones, even if analyses still use an earlier, frozen copy. The whole table is read
    into this process. `path` is replaced atomically, and stays as it was after an error. Its folder must exist.

    Raises:
        OperatorError: The site has not joined the study, or its table can't be read.
        ContractViolated: A column does not fit the dictionary. The error's public text names only the column.
    """
    if study not in settings.studies:
        # The coordinator may see the message without its values, so the command's name is not one of them.
        options = command_line(study=study, table="FILE", dir=settings.directory)
        raise OperatorError(f"this site has not joined the study {study}: run murmur client map {options}")

    map_file = settings.studies[study]
    mapping, dictionary = load_mapping_and_dictionary(map_file)
    _, checks = check_site(mapping, dictionary)
    refuse_red_columns(checks, map_file)

    values = {check.name: check.values for check in checks}
    write_clean_table(dictionary, values, path, mode=0o600)
