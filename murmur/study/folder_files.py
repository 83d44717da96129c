"""Creates the files of a study's folder from tables on this machine: a map for each, and the dictionary."""

import filecmp
import itertools
from collections.abc import Sequence
from pathlib import Path

from murmur.protocol.errors import OperatorError
from murmur.protocol.formula_syntax import split_formula
from murmur.protocol.studies import MIN_SITES
from murmur.protocol.system import toml
from murmur.study.formula_columns import columns_to_change
from murmur.study.site_terms import cluster_columns, remove_site_terms, without_clusters
from murmur.tables.dictionaries import Imported, import_dictionary
from murmur.tables.grid import find
from murmur.tables.joint_dictionary import NAMES_SITE, propose_jointly
from murmur.tables.read import Table, read_table
from murmur.tables.study import (
    Mapping,
    load_mapping,
    load_study,
    make_study,
    mapping_text,
    put_column,
    read_study,
    study_name,
    study_text,
)

DICTIONARY_FILE = "study.toml"
QUESTIONS_FILE = "questions.toml"
GUESSED = "# Guessed from the tables. While this line is here, `study try` adds the columns that a formula needs."


def check_tables(tables: Sequence[Path]) -> None:
    for table in tables:
        if not table.is_file():
            raise OperatorError(f"there is no file {table}")
    if len(tables) < MIN_SITES:
        raise OperatorError(
            f"give {MIN_SITES} or more tables, one for each site: with fewer, a site could learn another's sums"
        )
    for first, second in itertools.combinations(tables, 2):
        if filecmp.cmp(first, second, shallow=False):
            raise OperatorError(f"{first} and {second} have the same content: give each site's table once")


def find_or_create_maps(folder: Path, tables: Sequence[Path]) -> dict[Path, Path]:
    """Return the path of each table's map. A new map names the table, but no columns yet."""
    maps = {table: folder / f"{name}.toml" for table, name in zip(tables, _site_names(tables), strict=True)}
    is_study_folder = any(path.exists() for path in (folder / DICTIONARY_FILE, *maps.values()))
    if folder.exists() and not is_study_folder and (folder.is_file() or any(folder.iterdir())):
        raise OperatorError(f"{folder} is neither empty nor the folder of a study: name another one with --out")

    for table, path in maps.items():
        if path.exists() and (mapped_table := Path(load_mapping(path).table).resolve()) != table.resolve():
            raise OperatorError(
                f"{path} is the map of {mapped_table}: set table = {toml.value(str(table.resolve()))} there, or "
                "name another folder with --out"
            )

    folder.mkdir(parents=True, exist_ok=True)
    for table, path in maps.items():
        if not path.exists():
            # These are the paths of an enrolled site's map, so the file can be copied there.
            mapping = Mapping(study=DICTIONARY_FILE, table=str(table.resolve()))
            path.write_text(mapping_text(mapping, {}), encoding="utf-8")
    return maps


def _site_names(tables: Sequence[Path]) -> list[str]:
    """Return each table's stem, with as much of its suffix or its folders as makes it unique."""
    reserved = [Path(DICTIONARY_FILE).stem, Path(QUESTIONS_FILE).stem]

    def candidates(table: Path) -> list[str]:
        folders = table.resolve().parts[1:-1]
        with_folders = ["-".join((*folders[-depth:], table.stem)) for depth in range(1, len(folders) + 1)]
        with_suffix = f"{table.stem}-{table.suffix.removeprefix('.')}"
        return [table.stem, *with_folders[:1], with_suffix, *with_folders[1:], "-".join((*folders, with_suffix))]

    names: list[str] = []
    for table in tables:
        # Some file systems ignore case.
        taken = {name.casefold() for other in tables if other != table for name in candidates(other)} | {*reserved}
        name = next((name for name in candidates(table) if name.casefold() not in taken), None)
        if name is None:
            raise OperatorError(f"{table} can't be told from another table by its name: rename it")
        names.append(name)
    return names


def create_dictionary(
    file: Path, maps: dict[Path, Path], source: str | Path | None, outcome: str, formulas: Sequence[str]
) -> Imported:
    """Write study.toml from the dictionary `source`, or else from the tables, and return what was imported."""
    if source and Path(source).suffix == ".toml":
        study = load_study(Path(source))
        study = read_study(study.values | {"outcome": outcome or study.outcome}, study.name)
        file.write_text(study_text(study), encoding="utf-8")
        return Imported(columns=study.columns, person=study.person)

    if source:
        imported = import_dictionary(Path(source))
        outcome = _find_outcome(outcome, formulas, [*imported.columns])
    else:
        tables = {table: read_site_table(path) for table, path in maps.items()}
        first_table = next(iter(tables.values()))
        outcome = _find_outcome(outcome, formulas, [*first_table.columns])
        imported = propose_jointly(tables, outcome, has_formula=bool(formulas))
        for name, column in columns_to_change(formulas, imported.columns, imported.person, tables).items():
            imported.left_out.pop(name, None)
            imported.add(name, column.model_dump(exclude_defaults=True))

    if not outcome and not formulas:
        raise OperatorError(f"name the outcome with --outcome; the columns are {', '.join(imported.columns)}")
    if outcome in imported.left_out:
        raise OperatorError(f"{outcome} can't be the outcome: {imported.left_out[outcome]}")
    _refuse_left_out_terms(formulas, imported)

    study = make_study(study_name(file.resolve().parent.name), imported.columns, outcome, imported.person)
    heading = "" if source else f"{GUESSED}\n"
    file.write_text(heading + study_text(study), encoding="utf-8")
    return imported


def adapt_dictionary(file: Path, maps: dict[Path, Path], formulas: Sequence[str]) -> tuple[str, ...]:
    """Give study.toml the columns that the formulas need, and return their names.

    A column stays as it is if someone has said more about it, such as its codes for missing values.
    """
    study = load_study(file)
    columns = study.columns
    tables = {table: read_site_table(path) for table, path in maps.items()}
    sources = [entry for path in maps.values() for entry in load_mapping(path).columns.items()]
    renamed = {source.from_ for name, source in sources if source.from_ != name} - columns.keys()
    recoded = {name for name, source in sources if source.missing or source.values or source.times != 1}

    changed: list[str] = []
    for name, column in columns_to_change(formulas, columns, study.person, tables).items():
        if name not in renamed | recoded:
            put_column(file, name, column)
            changed.append(name)
    return tuple(changed)


def _refuse_left_out_terms(formulas: Sequence[str], imported: Imported) -> None:
    columns = [*imported.columns, *imported.left_out]
    constant_columns = [name for name, reason in imported.left_out.items() if reason == NAMES_SITE]
    for formula in formulas:
        for name in {*cluster_columns(formula, columns)} - {*constant_columns}:
            formula = without_clusters(formula, columns, name)
        fitted_formula = remove_site_terms(formula, constant_columns, columns).formula
        terms = split_formula(fitted_formula, columns).terms
        for name, reason in imported.left_out.items():
            if any(name in term.names for term in terms):
                remedy = "leave out that term" if reason == NAMES_SITE else "correct the tables, or leave out that term"
                raise OperatorError(f"a term has {name}, but {reason}: {remedy}")


def read_site_table(map_file: Path) -> Table:
    mapping = load_mapping(map_file)
    try:
        return read_table(mapping.table, (), mapping.format)
    except OperatorError as error:
        raise OperatorError(f"{map_file}: {error.detail}") from None


def _find_outcome(name: str, formulas: Sequence[str], columns: Sequence[str]) -> str:
    """Return the outcome as `columns` spell it. Without a name, it is the column on the left of the first formula."""
    if not name and formulas:
        left_side = split_formula(formulas[0], columns).outcome
        name = left_side.value if left_side.kind == "name" else ""
    positions = find(columns, name) if name else []
    return columns[positions[0]] if positions else name
