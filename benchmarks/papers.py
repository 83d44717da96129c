"""Compare a study's analyses, through real masks, with 41 results of statsmodels and lifelines on the pooled rows.

python -m benchmarks.papers FOLDER expected.json [PREFIX ...]

FOLDER has NAME.csv and NAME.toml for each of TRIALS. Prefixes such as `lung` or `ist/cox` choose references.
Every number of a reference is compared, except the intercepts and estimates of single sites, which never leave them.
Masks for 36 sites are slow, so the references in MERGED, which ignore sites, use four groups of countries.
"""

import argparse
import csv
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.disclosure_cost import TRIALS
from murmur.protocol.errors import OperatorError
from murmur.studies.report import chi2_p
from murmur.study import LocalStudy
from murmur.study_results import RegressionResult
from murmur.tables.columns import Source
from murmur.tables.study import Mapping, load_study, mapping_text
from murmur.tables.suggest import propose

TOLERANCE = 1e-6  # absolute, and relative for numbers above 1
EXACT = 'differences = "log"\n'  # as in the papers
MORE_COLUMNS = {
    "cgd": 'enum = { type = "whole" }',
    "ist": 'ID14 = { type = "yes/no" }',
    "opt": 'Birth_outcome = { categories = ["Live birth", "Non-live birth", "Elective abortion", "Lost to FU"] }\n'
    'Preg_ended___37_wk = { categories = ["No", "Yes", "Lost"] }\nGA_at_outcome = { range = [0, 400] }',
}
POOR = Source.model_validate({"from": "OCCODE", "values": {"1": "yes", "2": "yes", "3": "no", "4": "no"}})
STROKE = "poor ~ RXASP + AGE + SEX + RCONSC + RSBP + RATRIAL"
MELANOMA = "deaths ~ uvb + offset(log(expected))"
PRETERM = 'Surv(pmin(GA_at_outcome, 259), Preg_ended___37_wk %in% "Yes" & Birth_outcome != "Elective abortion")'
FITS: dict[str, tuple[str, dict[str, Any]]] = {
    "lung/cox": ("status ~ age + sex + ph_karno + wt_loss + meal_cal", {}),
    "lung/cox_ecog": ("status ~ age + ph_ecog", {}),
    "lung/proportional_hazards": ("status ~ age + sex + ph_karno", {}),
    "indo/logistic": ("outcome ~ rx + age + risk + gender", {}),
    "indo/risk_ratio": ("outcome ~ rx", {"family": "risk-ratio"}),
    "indo/site_effects": ("outcome ~ rx + risk", {"site_effects": True}),
    "indo/subgroup": ("outcome ~ rx + age", {"where": 'sod == "1_yes"'}),
    "opt/linear": ("Birthweight ~ Group + Age + BMI + Use_Tob + Education", {}),
    "opt/pooled": ("V5_PD_avg ~ Group + Black", {}),
    "opt/site_effects": ("V5_PD_avg ~ Group + Black", {"site_effects": True}),
    "opt/robust": ("Birthweight ~ Group + Age", {"errors": "robust"}),
    "opt/primary": (f"{PRETERM} ~ Group", {}),
    "opt/two_stage": ("V5_PD_avg ~ Group + BL_PD_avg", {"site_effects": True}),
    "opt/random_intercept": ("V5_PD_avg ~ Group + Black + (1 | Clinic)", {}),
    "ist/logistic": (STROKE, {}),
    "ist/cox": ("DIED ~ RXASP + AGE + SEX + RCONSC + RSBP", {}),
    "ist/interaction": (f"{STROKE} + RXASP:RATRIAL", {}),
    "ist/subgroup": (STROKE, {"where": "AGE > 75"}),
    "ist/spline": ("ID14 ~ AGE + spline(RSBP, knots=[120, 150, 170, 210])", {}),
    "ist/clustered": (STROKE, {"errors": "sites"}),
    "ist/site_effects": (STROKE, {"site_effects": True}),
    "ist/two_stage": ("poor ~ RXASP + AGE", {"where": "!is.na(RATRIAL)", "site_effects": True}),
    "melanoma/no_offset": ("deaths ~ uvb", {"family": "poisson"}),
    "melanoma/offset": (MELANOMA, {"family": "poisson"}),
    "melanoma/offset_site_effects": (MELANOMA, {"family": "poisson", "site_effects": True}),
    "melanoma/overdispersed": (MELANOMA, {"family": "poisson", "errors": "scaled"}),
    "cgd/first_infection": ("status ~ treat + age", {"where": "enum == 1"}),
    "cgd/start_stop": ("Surv(tstart, tstop, status) ~ treat + age", {"errors": "model"}),
    "cgd/rows_as_patients": ("status ~ treat + age", {"errors": "model"}),
    "cgd/rate_clustered": ("status ~ treat + age + offset(log(tstop - tstart))", {"family": "poisson"}),
    "cnsim/logistic": ("DIS_DIAB ~ GENDER + PM_BMI_CONTINUOUS + LAB_HDL", {}),
    "cnsim/interaction": ("DIS_DIAB ~ GENDER * PM_BMI_CONTINUOUS + LAB_HDL", {}),
}
SMALLER = {"ist/interaction": STROKE, "ist/spline": "ID14 ~ AGE + RSBP"}  # for likelihood ratio tests
MERGED = {f"ist/{kind}" for kind in ("table1", "logistic", "interaction", "subgroup", "spline", "kaplan_meier")}
CURVES = {"lung": "Surv(time, status) ~ sex", "ist": "Surv(TD, DIED) ~ RXASP"}
SETTINGS = {"today", "family", "formula", "note", "strata", "by", "quartiles", "days", "interval", "term", "method"}
HIDDEN = "hidden"
Numbers = dict[str, Any]  # in the shape of a reference


@dataclass(frozen=True, slots=True)
class Between:
    """A number whose stated error allows these exact values."""

    low: float
    high: float


def split(data: Path, name: str, folder: Path, *, merged: bool) -> dict[str, Path]:
    """Write a trial's study.toml, and a table and the proposed mapping for each site. Returns the mappings by site."""
    (study := folder / "study.toml").write_text(
        EXACT + (data / f"{name}.toml").read_text() + MORE_COLUMNS.get(name, "")
    )
    header, *rows = csv.reader((data / f"{name}.csv").read_text().splitlines())
    sites = defaultdict[str, list[list[str]]](list)
    maps = dict[str, Path]()
    for row in rows:
        site = row[header.index(TRIALS[name][0])]
        sites[str(sum(site.encode()) % 4) if merged else site].append(row)
    for site_number, site in enumerate(sorted(filter(None, sites))):
        with (table := folder / f"{site_number}.csv").open("w", newline="") as file:
            csv.writer(file).writerows([header, *sites[site]])
        extra_columns = {"poor": POOR} if name == "ist" else {}
        mapping, _, proposal = propose(
            load_study(study), Mapping(study=str(study), table=str(table), columns=extra_columns)
        )
        maps[site] = table.with_suffix(".toml")
        maps[site].write_text(
            mapping_text(mapping.model_copy(update={"columns": extra_columns | proposal.columns}), {})
        )
    return maps


def table(study: LocalStudy, reference: Numbers) -> Numbers:
    summary = study.stats(by=reference["by"], columns=[name for name in reference["groups"]["all"] if name != "rows"])
    groups: Numbers = {}
    for code, part in (("all", summary), *((group.code, group) for group in summary.groups)):
        groups[code] = {"rows": part.rows}
        for name, column in part.columns.items():
            counts = {category: HIDDEN if n is None else n for category, n in column.counts.items()}
            moments = {key: HIDDEN if n is None else n for key, n in column if key in ("mean", "deviation")}
            groups[code][name] = moments | {"known": column.known or HIDDEN, "counts": counts or HIDDEN}
            groups[code][name]["quartiles"] = column.quartiles or HIDDEN
    return {"groups": groups}


def curves(study: LocalStudy, formula: str, days: list[float]) -> Numbers:
    """The log-rank test is stratified, so it doesn't answer the reference's `log_rank`."""
    result = study.survival(formula, times=days)
    groups = dict[str, Numbers]()
    for curve in result.curves:
        points = [*map(curve.at, days)]
        before, after = curve.median
        rounding = result.min_people - 1
        groups[curve.code] = {
            "rows": curve.rows,
            "events": curve.events,
            "median": Between(before, after or float("inf")),
            "at_risk": [Between(p.at_risk - rounding, p.at_risk + rounding) if p else HIDDEN for p in points],
            "survival": [Between(*p.bounds) if p else HIDDEN for p in points],
            "low": [Between(p.low, p.bounds[1]) if p else HIDDEN for p in points],
            "high": [Between(p.bounds[0], p.high) if p else HIDDEN for p in points],
        }
    return {"groups": groups} | (result.log_rank.model_dump() if result.log_rank else {})


def regression(study: LocalStudy, key: str, reference: Numbers, folder: Path) -> Numbers:
    formula, options = FITS[key]
    fit = study.fit(formula, merge_rare=False, **options)  # with merged levels, it would be another model
    numbers = fit.model_dump(include={"rows", "events", "deviance"})
    terms = fit.proportional_hazards if key.endswith("hazards") else fit.estimates
    numbers["terms"] = {
        estimate.term.split(":")[0] if key.endswith("hazards") else estimate.term: dict(estimate) for estimate in terms
    }
    numbers["concordance_within_sites"] = fit.concordance
    for estimate in fit.heterogeneity[:1]:
        numbers |= dict(estimate) | {"p_of_q": estimate.p}
        numbers |= {"fixed": [estimate.fixed, estimate.fixed_error], "random": [estimate.random, estimate.random_error]}
    if key in SMALLER:
        smaller_fit = study.fit(SMALLER[key])
        chi2 = smaller_fit.deviance - fit.deviance
        df = len(fit.estimates) - len(smaller_fit.estimates)
        numbers["against_smaller_model"] = {"chi2": chi2, "df": df, "p": chi2_p(chi2, df)}
    if pressures := reference.get("risk_at_age_70"):
        numbers["risk_at_age_70"] = _risks(fit, [*pressures], folder)
    return numbers


def answer(key: str, reference: Numbers, folder: Path, maps: dict[str, Path]) -> Numbers:
    """Murmur's numbers. Deletes those of single sites from the reference, and uses the same sites as it does."""
    trial, kind = key.split("/")
    if kind == "two_stage":
        maps = {site: maps[site] for site in reference.pop("sites")}
    if kind.endswith("site_effects"):
        others = [site for site in maps if reference["terms"].pop(f"{TRIALS[trial][0]}[T.{site}]", None)]
        maps = {site: maps[site] for site in (min(maps), *others)}
        del reference["terms"]["Intercept"]
    study = LocalStudy(folder / "study.toml", [*maps.values()])
    if kind == "table1":
        return table(study, reference)
    if kind in ("kaplan_meier", "log_rank_stratified"):
        return curves(study, CURVES[trial], reference.get("days", []))
    return regression(study, key, reference, folder) if key in FITS else {}


def compare(actual: Any, exact: Any, path: str) -> Iterator[tuple[str, str]]:
    """For each number of a reference: `equal`, `hidden`, `lacking` or `different`, and where it is."""
    if isinstance(exact, dict | list):
        actual_parts = _by_name(actual)
        parts = _by_name(exact)
        for name, part in parts.items():
            yield from compare(HIDDEN if actual == HIDDEN else actual_parts.get(name), part, f"{path}/{name}")
    elif actual is None or actual == HIDDEN:
        yield actual or "lacking", path
    else:
        exact = float("inf") if exact is None else exact  # a median that is never reached
        low, high = (actual.low, actual.high) if isinstance(actual, Between) else (actual, actual)
        is_near = low <= exact <= high or min(abs(exact - low), abs(exact - high)) < TOLERANCE * max(1, abs(exact))
        yield ("equal", path) if is_near else ("different", f"{path}: {actual}, not {exact}")


def verdict(key: str, reference: Numbers, folder: Path, maps: dict[str, Path]) -> tuple[str, str]:
    try:
        actual = answer(key, reference, folder, maps)
    except OperatorError as error:
        return "small cell" if re.search(r"has fewer than \d+ people", error.detail) else "refused", error.detail
    numbers = [*compare(actual, {name: part for name, part in reference.items() if name not in SETTINGS}, "")]
    counts = Counter(state for state, _ in numbers)
    details = [", ".join(f"{n} {state}" for state, n in counts.items())]
    details += [path for state, path in numbers if state != "equal" and actual][:6]
    if counts["different"] or counts["lacking"]:
        return "DIFFERENT" if counts["different"] else "partly" if actual else "not offered", "; ".join(details)
    return "match, with hidden cells" if counts[HIDDEN] else "match", "; ".join(details)


def _risks(fit: RegressionResult, pressures: list[str], folder: Path) -> dict[str, float]:
    (folder / "new.csv").write_text("AGE,RSBP\n" + "".join(f"70,{pressure}\n" for pressure in pressures))
    fit.predict(folder / "new.csv", folder / "risks.csv")
    return {row[1]: float(row[2]) for row in [*csv.reader((folder / "risks.csv").read_text().splitlines())][1:]}


def _by_name(values: Any) -> Numbers:
    """With patsy's names of terms and categories in the same form as Murmur's."""
    by_name: Numbers = {}
    pairs: Any = values.items() if isinstance(values, dict) else enumerate(values if isinstance(values, list) else ())
    for name, value in pairs:
        name = re.sub(r"C\((\w+).*?\)+(?=\[)", r"\1", str(name)).replace("Intercept", "constant").replace("]:", "] × ")
        name = re.sub(r"rcs\((\w+), (\d)\)", lambda m: f"{m[1]} (spline {int(m[2]) + 2})", name)
        name = re.sub(r"\[T\.(.*?)\]", r": \1", name).removesuffix(" (spline 1)").removesuffix(".0").lower()
        by_name[re.sub(r"\bn\b", "no", re.sub(r"\by\b", "yes", name))] = value
    return by_name


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("expected", type=Path)
    parser.add_argument("prefixes", nargs="*", default=[""])
    arguments = parser.parse_args()
    totals = Counter[str]()
    references = json.loads(arguments.expected.read_text())
    selected_keys = [key for key in references if key.startswith((*arguments.prefixes,))]
    for name, merged in product(TRIALS, (True, False)):
        if keys := [key for key in selected_keys if key.startswith(f"{name}/") and (key in MERGED) == merged]:
            with TemporaryDirectory() as folder:
                maps = split(arguments.data, name, Path(folder), merged=merged)
                for key in keys:
                    state, details = verdict(key, references[key], Path(folder), maps)
                    totals[state] += 1
                    print(f"{key:<29} {state:<12} {details}", flush=True)
    print(f"{totals.total()} references:", "; ".join(f"{n} {state}" for state, n in totals.most_common()))


if __name__ == "__main__":
    main()
