"""Where an offered script finds its site's data, and where its files stay."""

from contextlib import closing
from pathlib import Path

import pytest

from murmur.clients.offers.run_folders import delete_run_folder, run_folder, runs_with_folders
from murmur.clients.offers.workplace import Workplace
from murmur.clients.settings import Settings, parse_settings
from murmur.engine.task.script_arguments import command_words, declarations_of
from murmur.protocol.errors import PeerError
from murmur.protocol.offers import Offer

from ...hydra_project import FILES

PARSER = "parser = argparse.ArgumentParser()\nparser.add_argument({!r})"


def settings_with(data: Path, /, **options: str) -> Settings:
    values = {"name": "a", "coordinator": "http://127.0.0.1:1", "tasks": {"t": {"offers": data, "options": options}}}
    return parse_settings(values, data.parent / "site")


def offer_of(files: dict[str, str]) -> Offer:
    return Offer(task="t", reference="train.py:__main__", files=files)


@pytest.mark.parametrize(
    ("files", "line"),
    [
        ({"train.py": PARSER.format("--data")}, "--data {}"),
        ({"train.py": PARSER.format("--data-dir")}, "--data-dir {}"),
        ({"train.py": PARSER.format("--dataset")}, ""),
        ({"train.py": "typer.run(main)"}, "--data {}"),
        (FILES, "data.path={}"),
        (FILES | {"conf/config.yaml": "lr: 1"}, ""),
        (FILES | {"conf/config.yaml": "paths: {data_dir: a}\ndata: {root: '${paths.data_dir}'}"}, "paths.data_dir={}"),
    ],
)
def test_a_script_gets_the_data_only_through_an_argument_that_it_has(files: dict, line: str, tmp_path: Path):
    data = tmp_path / "scans"
    with closing(Workplace(settings_with(data, data="earlier.csv"), offer_of(files))) as workplace:
        entry = workplace.entry
        assert command_words(entry.options, declarations_of(entry.reference)) == line.format(data).split()


@pytest.mark.parametrize(
    ("opened", "paths"),
    [("scans/rows.csv", ["rows.csv", "data/rows.csv"]), ("scans", ["scans/rows.csv", "data/rows.csv"])],
)
def test_a_script_finds_the_data_by_a_relative_path(opened: str, paths: list[str], tmp_path: Path):
    (tmp_path / "scans").mkdir()
    (tmp_path / "scans/rows.csv").write_text("1,2")
    with closing(Workplace(settings_with(tmp_path / opened), offer_of({"train.py": ""}))) as workplace:
        folders = [Path(workplace.launcher().current_folder), Path(workplace.entry.reference).parent]
        assert {(folder / path).read_text() for folder in folders for path in paths} == {"1,2"}


def test_a_scripts_files_stay_until_its_run_is_deleted(tmp_path: Path):
    data = tmp_path / "rows.csv"
    data.write_text("1,2")
    settings = settings_with(data)
    killed = Workplace(settings, offer_of(FILES), "t-1")
    Path(killed.launcher().current_folder, "final.pt").touch()

    with closing(Workplace(settings, offer_of(FILES), "t-1")):
        killed.close()
        assert (run_folder(settings, "t-1") / "conf/config.yaml").is_file()
    assert [path.name for path in run_folder(settings, "t-1").iterdir()] == ["final.pt"]

    with closing(Workplace(settings, offer_of(FILES), "t-1")) as workplace:
        log = Path(workplace.entry.reference).with_name("train.log")
        assert any(map(log.is_relative_to, workplace.launcher().sandbox.writable))
        log.touch()
    assert log.is_file() and log.is_relative_to(run_folder(settings, "t-1"))
    assert runs_with_folders(settings) == {"t-1"}

    Workplace(settings, offer_of(FILES), "t-1")
    delete_run_folder(settings, "t-1")
    assert not runs_with_folders(settings) and data.read_text() == "1,2"


def test_a_runs_id_names_no_other_folder(tmp_path: Path):
    with pytest.raises(PeerError):
        run_folder(settings_with(tmp_path / "rows.csv"), "..")
