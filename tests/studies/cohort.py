"""A made cohort of five sites, and its pooled fits in cohort.json.

To write that file: pip install statsmodels lifelines; python -m tests.studies.cohort
"""

import json
import math
import random
from datetime import date, timedelta
from pathlib import Path
from typing import Any

POOLED = Path(__file__).with_suffix(".json")
DICTIONARY = """
name = "cohort"
person = "id"
[columns]
id = { type = "text" }
visit = { type = "whole" }
age = { type = "whole", unit = "years", range = [0, 120] }
crp = { unit = "mg/L", range = [0, 500] }
arm = { categories = ["a", "b", "c", "d"] }
treated = { type = "yes/no" }
w = { range = [0, 10] }
pain = { range = [-50, 50] }
ill = { type = "yes/no" }
falls = { type = "whole" }
entry = { range = [0, 5000] }
time = { range = [0, 5000] }
start = { type = "date" }
end = { type = "date" }
"""


def tables() -> dict[str, list[dict[str, Any]]]:
    """Two visits of 100 people at each site. Sites with more pain treat more often; treatment lowers the pain."""
    draw, sites = random.Random(3).random, dict[str, list[dict[str, Any]]]()
    for site in range(5):
        for person in range(100):
            age, own, treated = 30 + int(60 * draw()), draw(), draw() < 0.25 + site / 8
            for visit in (1, 2):
                time, start = 20 + 300 * draw() * (1 + treated), date(2020, 1, 1) + timedelta(int(900 * draw()))
                row = {"id": f"{site}-{person}", "visit": visit, "age": age, "treated": "yes" if treated else "no"}
                row |= {"crp": math.exp(4 * draw()), "arm": "bcd"[int(3 * draw())], "w": 0.5 + 2 * draw()}
                row |= {"pain": 3 * site - treated * (1 + site % 2) + 4 * own + 2 * draw(), "time": time}
                row |= {"ill": "yes" if draw() < age / 200 + own / 3 else "no", "falls": int(time / 60 * draw())}
                row |= {"entry": time * draw() / 2, "start": start, "end": start + timedelta(int(time))}
                sites.setdefault(str(site), []).append(row)
    return sites


def _pooled() -> dict[str, Any]:
    import numpy as np
    import pandas as pd
    import statsmodels.api as sm
    import statsmodels.formula.api as smf
    from lifelines import CoxPHFitter
    from lifelines.statistics import proportional_hazard_test
    from scipy.stats import mannwhitneyu
    from statsmodels.stats.meta_analysis import combine_effects

    both = pd.DataFrame([{**row, "site": site} for site, rows in tables().items() for row in rows])
    both = both.assign(y=(both.ill == "yes") * 1, x=(both.treated == "yes") * 1, days=both.time // 1)
    first, logit, log = both[both.visit == 1], sm.families.Binomial(), sm.families.Poisson()
    people = {"cov_type": "cluster", "cov_kwds": {"groups": pd.factorize(both.id)[0]}}
    plain = {**people, "cov_kwds": {**people["cov_kwds"], "use_correction": False}}

    def glm(formula: str, rows: Any, family: Any, model: Any = None, **options: Any) -> Any:
        return smf.glm(formula, rows, family=family, **(model or {})).fit(tol=1e-13, **options)

    def cox(columns: list[str], **options: Any) -> Any:
        rows = first[["time", "y", "site", "x", "age", *columns]]
        return CoxPHFitter().fit(
            rows, "time", "y", strata="site", fit_options={"precision": 1e-13, "r_precision": 0}, **options
        )

    def auc(rows: Any, risks: Any) -> float:
        return mannwhitneyu(risks[rows.y == 1], risks[rows.y == 0])[0] / rows.y.sum() / (1 - rows.y).sum()

    spline = "I(((age-40).clip(0)**3 - 2 * (age-60).clip(0)**3 + (age-80).clip(0)**3) / 1600)"
    fits = {
        "interaction": smf.ols("pain ~ arm * x + np.log(crp)", first).fit(),
        "no constant": smf.ols("pain ~ 0 + arm + x:I(age / 10)", first).fit(),
        "reference": glm("y ~ C(arm, Treatment('c')) + I((age > 50) & (age <= 70)) + I(age > 70)", first, logit),
        "spline": glm(f"y ~ age + {spline}", first, logit),
        "clustered": smf.ols("pain ~ x", both).fit(**people),
        "robust": smf.ols("pain ~ x", first).fit(cov_type="HC1"),
        "weights": glm("y ~ x + age", first, logit, {"var_weights": first.w}, cov_type="HC0"),
        "risk ratio": glm("y ~ x + age", both, log, **plain),
        "rate": glm("falls ~ x", first, log, {"offset": np.log(first.days)}, scale="X2"),
        "linear sites": smf.ols("pain ~ x + age + site", first).fit(),
        "logistic sites": glm("y ~ x + age + site", both, logit, **plain),
        "poisson sites": glm("falls ~ x + site", first, log),
    }
    values = {name: (fit.params, fit.bse) for name, fit in fits.items()}
    timed = {"late entry": cox(["entry"], entry_col="entry"), "weighted cox": cox(["w"], weights_col="w", robust=True)}
    values |= {name: (fit.params_, fit.standard_errors_) for name, fit in timed.items()}
    pooled: dict[str, Any] = {}
    for name, (weights, errors) in values.items():
        terms = [t for t in weights.index if "sites" not in name or not t.startswith(("site", "Intercept"))]
        pooled[name] = sorted([weights[term], errors[term]] for term in terms)
    pooled["joint"] = float(fits["interaction"].f_test("arm[T.c]:x = 0, arm[T.d]:x = 0").pvalue)
    hazards = proportional_hazard_test(cox([]), first[["time", "y", "site", "x", "age"]], "identity").summary
    pooled["hazards"] = [hazards.test_statistic[name] for name in ("x", "age")]
    own = [smf.ols("pain ~ x + age", rows).fit() for _, rows in first.groupby("site")]
    meta = combine_effects(*np.array([[fit.params.x, fit.bse.x**2] for fit in own]).T, method_re="dl")
    pooled["heterogeneity"] = [meta.q, meta.i2, meta.tau2, meta.mean_effect_fe, meta.mean_effect_re, meta.sd_eff_w_re]
    risks = glm("y ~ x + age", first, logit).fittedvalues
    pooled["performance"] = [auc(first, risks), ((first.y - risks) ** 2).mean()]
    left_out = [(rows, glm("y ~ x + age", first[first.site != site], logit)) for site, rows in first.groupby("site")]
    areas, weights = zip(*((auc(rows, fit.predict(rows)), rows.y.var()) for rows, fit in left_out), strict=True)
    pooled["validation"] = np.average(areas, weights=weights)
    return pooled


if __name__ == "__main__":
    POOLED.write_text(
        "{\n" + ",\n".join(f' "{key}": {json.dumps(value)}' for key, value in _pooled().items()) + "\n}\n"
    )
