"""No file of a report gives a count that its Table 1 suppresses."""

from pathlib import Path
from typing import Any

import pytest

from murmur.protocol.study_results import Result
from murmur.web.pages.study_results import read_result_file
from murmur.web.paper.report import report_files

from .results import FIT, STATISTICS, TREES, result_file


def report_text(folder: Path, *all_values: dict[str, Any]) -> str:
    results: list[Result] = []
    for values in all_values:
        result_file(values, folder / "result")
        results.append(read_result_file(folder / "result"))
    files = report_files("heart", results)
    return " ".join(files[name].decode() for name in files if not name.endswith((".docx", ".svg")))


@pytest.mark.parametrize(("missing", "has_table", "rows"), [(None, True, 710), (79, True, 718), (None, False, 718)])
def test_a_regressions_rows_are_rounded_beside_a_table_that_suppresses_its_missing_values(
    tmp_path: Path, missing: int | None, has_table: bool, rows: int
) -> None:
    known = {"known": 718} if missing else {"known": 0}
    table = STATISTICS | {"columns": {"chol": STATISTICS["columns"]["chol"] | known}}
    fit = FIT | {"missing": {"chol": missing}}
    text = report_text(tmp_path, *[table] * has_table, fit)

    assert f"{rows} rows from 3 sites" in text
    assert ("718" in text, "rounded down, in steps of 10" in text) == (rows == 718, rows == 710)


@pytest.mark.parametrize("table_rows", [771, 776, 779])
def test_one_to_five_missing_values_look_the_same(tmp_path: Path, table_rows: int) -> None:
    table = STATISTICS | {"rows": table_rows}
    fits = (FIT | {"rows": table_rows - count, "missing": {"chol": None}} for count in range(1, 6))
    assert len({report_text(tmp_path, table, fit) for fit in fits}) == 1


def test_a_subgroups_missing_values_do_not_follow_from_its_size_in_the_table(tmp_path: Path) -> None:
    table = STATISTICS | {"columns": {"ill": {"known": 797, "counts": {"no": 606, "yes": 191}}}}
    fits = (FIT | {"rows": 191 - count, "where": "ill", "missing": {"chol": None}} for count in range(1, 6))
    assert len({report_text(tmp_path, table, fit | {"events": 90}) for fit in fits}) == 1


def test_the_same_holds_for_a_risk_model(tmp_path: Path) -> None:
    models = (TREES | {"rows": 640 - count} for count in range(1, 5))  # with 157 tested, of the table's 797
    texts = {report_text(tmp_path, STATISTICS, model) for model in models}
    assert len(texts) == 1 and "630 rows" in texts.pop()


def test_the_same_holds_for_survival_curves(tmp_path: Path) -> None:
    def curves(rows: int) -> dict[str, Any]:
        point = {"time": 0, "at_risk": rows // 5 * 5, "survival": 1, "low": 1, "high": 1, "bounds": [1, 1]}
        curve = {"code": "", "label": "", "rows": rows, "events": rows - 400, "points": [point]}
        question = {"formula": "Surv(chol, ill) ~ 1", "outcome": "ill", "event": "yes", "time": "chol", "unit": "days"}
        counts = {"sites": 3, "rows": rows, "events": rows - 400, "curves": [curve]}
        return question | counts | {"kind": "survival", "by": "", "times": [], "log_rank": None}

    texts = {report_text(tmp_path, STATISTICS, curves(797 - count)) for count in range(1, 5)}
    assert len(texts) == 1 and "390 / 790" in texts.pop()
