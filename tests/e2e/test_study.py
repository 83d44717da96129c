"""A study over a coordinator: three agents with tables of their own, and commands alone."""

import csv
import json
import shutil
import struct
import subprocess
import sys
from pathlib import Path
from unittest.mock import patch

import pytest

from murmur.client import Client, find_access
from murmur.protocol.tensors import Layout, write_file
from murmur.tables.study import change_mapping, load_mapping

from ..command import murmur
from .sites import Sites, begun

pytestmark = pytest.mark.slow

DATA = Path(__file__).parents[2] / "examples" / "hospitals" / "data"
STUDY = """
name = "heart"
outcome = "ill"
[columns]
age = { type = "whole", unit = "years", range = [18, 110] }
sex = { categories = ["f", "m"] }
rate = { unit = "1/min", range = [40, 240], label = "Maximum heart rate" }
ill = { type = "yes/no" }
"""
HEADERS = {
    "cleveland": ("Age", "Sex", "Max heart rate", "Ill"),
    "hungarian": ("Alter", "Geschlecht", "Puls max.", "krank"),
    "va": ("âge", "sexe", "fréquence maximale", "malade"),
}
CODES = {"cleveland": "female male no yes", "hungarian": "w m nein ja", "va": "femme homme non oui"}
MARKER = 97.53171  # a heart rate that one patient of one site has


def write_table(path: Path, hospital: str) -> list[float]:
    """The site's export; returns its heart rates."""
    woman, man, no, yes = CODES[hospital].split()
    rates = list[float]()
    with path.open("w", newline="") as file:
        rows = csv.writer(file, delimiter=";")
        rows.writerow(HEADERS[hospital])
        for n, line in enumerate((DATA / f"processed.{hospital}.data").read_text().splitlines()):
            cells = line.split(",")
            rate = "" if cells[7] == "?" else str(MARKER) if (hospital, n) == ("va", 0) else cells[7]
            rates += [float(rate)] if rate else []
            rows.writerow(
                (cells[0].split(".")[0], man if float(cells[1]) else woman, rate, yes if cells[13] > "0" else no)
            )
    return rates


def admit(sites: Sites, hospital: str) -> None:
    table = sites.folder / f"{hospital}.csv"
    home = sites.enroll(hospital, "--study", "heart", "--table", table)
    assert murmur("client", "map", "--dir", home).code == 0
    assert murmur("client", "check", "--dir", home).code == 0
    sites.join(hospital)


@pytest.mark.release
def test_commands_that_only_ask_a_coordinator_import_no_torch(tmp_path: Path) -> None:
    (tmp_path / "heart.toml").write_text(STUDY)
    with begun(tmp_path, "") as sites:
        sites.told("study", "publish", tmp_path / "heart.toml")
        fit = ("study", "fit", "heart", "ill ~ age", "--where", "rate > 60")
        for arguments, last_words in (("run", "list"), ""), (fit, "0 sites are ready"):  # refused after the planning
            command = [sys.executable, "-X", "importtime", "-m", "murmur", *arguments, "--data", sites.data]
            errors = subprocess.run(command, capture_output=True, text=True).stderr
            assert last_words in errors and "| murmur.cli\n" in errors and " torch\n" not in errors


@pytest.mark.release
def test_a_study_tried_on_one_machine_continues_at_real_sites_where_questions_wait_at_a_terminal(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("heart.toml").write_text(STUDY)
    for hospital in HEADERS:
        write_table(Path(f"{hospital}.csv"), hospital)
    tables = [f"{hospital}.csv" for hospital in HEADERS]
    assert (
        murmur("study", "try", *tables, "--from", "heart.toml", "--formula", "ill ~ .", "--out", "tried", "--yes").code
        == 0
    )

    with begun(tmp_path, "") as sites:
        sites.told("study", "publish", "tried/study.toml")
        for hospital in HEADERS:
            home = sites.enroll(hospital, "--study", "heart", "--table", tmp_path / f"{hospital}.csv")
            if hospital == "va":  # Enter alone decides nothing
                assert "each result says" in murmur("client", "map", "--dir", home, answers="n\n", terminal=True).out
                asked = murmur("client", "map", "--dir", home, answers="\ny\n", terminal=True)
                assert asked.out.count("codes right? [y/n]") == 2
            else:
                shutil.copy(f"tried/{hospital}.toml", home / "heart" / "map.toml")
            sites.join(hospital)
        sites.until(lambda: sum(s["ready"] for s in sites.told("study", "status", "heart")["sites"]) == 3, "the sites")

        _, fitted = sites.told("study", "report", "heart", "--questions", "tried/questions.toml", "--out", "paper")
        assert "to_check" not in fitted
        assert Path("paper/2-values.csv").read_text() == Path("tried/report/2-values.csv").read_text()

        # Sites that share their totals are named, with the estimates that their tables give on one machine.
        for hospital in HEADERS:
            assert murmur("client", "totals", "yes", "--dir", hospital).code == 0
        by_site = ("ill ~ age", "--by-site")
        at_sites = sites.told("study", "fit", "heart", *by_site, "--name", "by-site", "--watch")
        maps = [f"tried/{hospital}.toml" for hospital in HEADERS]
        local = json.loads(murmur("study", "fit", "tried/study.toml", *by_site, *maps, "--json").out)
        assert at_sites["heterogeneity"] == local["heterogeneity"] and at_sites["heterogeneity"][0]["sites"] == 3

        fit = ("study", "fit", "heart", "ill ~ age + sex + rate", "--data", sites.data)
        assert "odds ratio" in murmur(*fit, terminal=True).out
        assert "omit --no-watch" in murmur(*fit, "--no-watch", "--csv", "fit.csv").err
        for started in (murmur(*fit), murmur(*fit, "--no-watch", terminal=True)):
            command = started.out.partition("Its result: murmur ")[2].split()
            assert "odds ratio" in murmur(*command, "--watch").out

        with patch("murmur.commands.study.runs.follow", side_effect=KeyboardInterrupt):
            interrupted = murmur(*fit, terminal=True)
        assert interrupted.code == 130
        command = interrupted.err.partition("The run continues. Its result: murmur ")[2].splitlines()[0].split()
        assert "odds ratio" in murmur(*command, terminal=True).out

        predicted = murmur("predict", "heart", "va.csv", "--map", "tried/va.toml", "--out", "r.csv", *fit[-2:])
        assert f"Model: {command[2]}, logistic regression ill ~ age + sex + rate" in predicted.out
        assert "without a filter" in predicted.out and "outdated" not in predicted.out

        # Someone's subgroup does not take over the name.
        model = command[2]
        subgroup = ("study", "fit", "heart", "ill ~ age + sex + rate", "--where", "age >= 55", "--watch")
        sites.told(*subgroup)
        new_rows = ("va.csv", "--map", "tried/va.toml", "--out", "r.csv")
        for by_name in (
            ("predict", "heart", *new_rows, "--data", sites.data),
            ("study", "result", "heart", "--data", sites.data),
            ("model", "promote", "heart", "--as", "production", "--data", sites.data),
            ("client", "model", "pull", "heart", "--dir", "va"),
        ):
            refused = murmur(*by_name)
            assert refused.code and "'heart' is the name of 2 different results" in refused.err, refused
            assert f"\n  {model}  logistic" in refused.err and "where age >= 55" in refused.err
        assert murmur("client", "model", "pull", model, "--dir", "va").code == 0

        # A site corrects its mapping. The next question is asked before its agent has reported that.
        path = Path("cleveland/heart/map.toml")
        columns = load_mapping(path).model_dump(by_alias=True, exclude_defaults=True)["columns"]
        change_mapping(path, {"columns": columns | {"rate": columns["rate"] | {"times": 1.01}}})
        assert "outdated" not in sites.told(*subgroup)
        predicted = murmur("predict", model, *new_rows, "--data", sites.data)
        assert "outdated: sites have since changed the mapping of rate (cleveland)" in predicted.out
        for use in (("promote", model, "--as", "staging"), ("pull", model)):
            assert "This result is outdated" in murmur("model", *use, "--data", sites.data).err
        sites.told("study", "result", model, "--out", "old.safetensors")
        assert "This result is outdated" in murmur("predict", "old.safetensors", *new_rows).out

        sites.told("study", "report", "heart", "--out", "marked")
        assert "This result is outdated" in Path("marked/report.html").read_text()
        sites.told("study", "report", "heart", "--questions", "marked/questions.toml", "--out", "again")
        assert not any("outdated" in result for result in sites.told("study", "report", "heart", "--out", "stored"))


def test_three_hospitals_get_the_result_of_one_table_and_show_none_of_theirs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("heart.toml").write_text(STUDY)
    formula = "ill ~ age + sex + rate"
    rates = {hospital: write_table(Path(f"{hospital}.csv"), hospital) for hospital in HEADERS}
    with begun(tmp_path, "") as sites:
        sites.told("study", "publish", "heart.toml")
        for hospital in HEADERS:
            admit(sites, hospital)
        sites.until(lambda: sum(s["ready"] for s in sites.told("study", "status", "heart")["sites"]) == 3, "the sites")
        assert "The agent is already running." in murmur("client", "check", "--dir", "va").out
        found = sites.told("study", "stats", "heart", "--watch")
        assert (found["rows"], found["sites"]) == (797, 3)
        table = sites.told("study", "stats", "heart", "--by", "ill", "--columns", "age", "--watch")
        curves = sites.told("study", "survival", "heart", "Surv(age, ill) ~ sex", "--watch")
        assert [group["rows"] for group in table["groups"]][1] == curves["events"]
        fitted = sites.told("study", "fit", "heart", formula, "--watch")
        watched = murmur("study", "fit", "heart", formula, "--watch", "--data", sites.data).out
        assert "743 complete rows from 3 sites" in watched and "rate 54" in watched
        assert sites.told("study", "report", "heart", "--out", "paper") == [found, table, curves, fitted]
        maps = [f"{hospital}/heart/map.toml" for hospital in HEADERS]
        assert fitted.pop("to_check")["rate"] == [*HEADERS]  # nobody has confirmed the proposed mappings
        assert "rate (cleveland, hungarian, va)" in watched
        local = json.loads(murmur("study", "fit", "heart.toml", formula, *maps, "--json").out)
        assert fitted.pop("site_names") == [*HEADERS] and len(local.pop("site_names")) == 3
        assert local.pop("to_check")["rate"] == maps and local == fitted

        assert murmur("model", "promote", "heart", "--as", "production", "--data", sites.data).code == 0
        for version in ("heart", "heart@production"):
            assert murmur("client", "model", "pull", version, "--dir", "va").code == 0
            assert json.loads(murmur("study", "result", "model.safetensors", "--json").out) == fitted

        with Client(find_access(sites.data)) as client:
            assert fitted.items() < client.study("heart").fit(formula).to_dict().items()
        assert fitted.items() < sites.told("study", "result", "heart@production").items()

        changed = STUDY.replace("240", "230")
        Path("heart.toml").write_text(changed)
        sites.told("study", "publish", "heart.toml")
        assert [s["why"] for s in sites.told("study", "status", "heart")["sites"]] == [
            "has accepted an earlier dictionary"
        ] * 3
        refused = murmur("study", "fit", "heart", formula, "--watch", "--data", sites.data)
        assert refused.code == 1 and "has accepted an earlier dictionary" in refused.err

        with Client(find_access(sites.data)) as client:
            with pytest.warns(UserWarning, match="4 different results. This is the newest: logistic regression ill ~"):
                newest = client.study("heart").result().to_dict()
            assert fitted.items() <= newest.items() and newest["outdated"]["redefined"] == ["rate"]
            before, new = client.runs()[0].recipe, client.study("heart").sha256  # asked past the command's own check
            options = before.strategy.options | {"study": new}
            strategy = before.strategy.model_copy(update={"options": options})
            model = tmp_path / "empty.safetensors"
            write_file(model, {}, Layout(()))
            run = client.start_run(before.model_copy(update={"strategy": strategy}), model)
            sites.until(lambda: client.run(run).run.over, "the refused run")
            ended = client.run(run)
            assert ended.run.state == "failed" and ended.run.version == 0
            said = {a.reason for a in ended.rounds[0].assignments}
            assert any(f"the run has the dictionary {new[:12]}, this site has accepted" in reason for reason in said), (
                said
            )
            texts = [json.dumps([e.model_dump(mode="json") for e in client.events(0, run.id)]) for run in client.runs()]
            texts += [client.card(run.id, run.version) for run in client.runs()]
        late = sites.enroll("late", "--study", "heart", "--table", "va.csv")
        assert murmur("coordinator", "approve", "late", "--data", sites.data).code == 0
        assert "late has not contributed" in murmur("client", "model", "pull", "heart", "--dir", late).err
        assert [one["sites"] for one in sites.told("study", "status", "heart")["releases"]] == [[*HEADERS]]
    scaled = (MARKER - 140) / 100
    alone = [sum((rate - 140) / 100 for rate in site) for site in rates.values()]
    searched = [str(MARKER).encode(), str(scaled).encode()]
    searched += [struct.pack(kind, value) for kind in ("<d", "<f") for value in (MARKER, scaled, *alone)]
    files = {path: path.read_bytes() for path in (*sites.data.rglob("*"), tmp_path / "server.log") if path.is_file()}
    shown = json.dumps(fitted["rows"]).encode()
    assert any(shown in data for data in files.values())  # the search finds what is there
    for path, data in [*files.items(), *((Path("API"), text.encode()) for text in texts)]:
        assert not any(text in data for text in searched), path
