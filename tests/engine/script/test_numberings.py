"""Sites that number their classes, categories or columns differently stop, and name the line."""

import runpy
from pathlib import Path

import pandas as pd
import pytest
from torch import nn

from murmur import Script, simulate
from murmur.engine.script.inside.numberings import Numberings
from murmur.engine.shared.fits import Fits
from murmur.protocol.data_names import FoundNames, why_sites_disagree
from murmur.protocol.errors import OperatorError
from tests.scripts import write

NAMES = ["asthma", "copd", "pneumonia"]
USUAL = pd.DataFrame({"ldl": 1.0, "hdl": 2.0, "diagnosis": NAMES * 10, "patient": [f"a{n}" for n in range(30)]})
WITHOUT_FIRST = USUAL[USUAL.diagnosis != "asthma"]
SWAPPED = USUAL[["hdl", "ldl", "diagnosis", "patient"]]
HEAD = "import numpy as np, pandas as pd\nfrom sklearn import compose, preprocessing as pre\n"


def found_with(file: Path, table: pd.DataFrame) -> FoundNames:
    numberings, fits = Numberings(), Fits()
    with numberings.watching(with_pandas=True), fits.watching():
        runpy.run_path(str(file), {"df": table.copy(), "at_loop": numberings.look_at_loop})
    return FoundNames(numberings=numberings.to_compare(nn.Linear(2, 3), fits.own_codes))


def why_stopped(code: str, other: pd.DataFrame, folder: Path) -> str | None:
    """Run a line with the usual table at two sites, and with another at a third."""
    file = write(folder, f"{HEAD}{code}\nat_loop()\n")
    sites_by_names: dict[FoundNames, list[str]] = {}
    for site, table in {"north": other, "south": USUAL, "west": USUAL}.items():
        sites_by_names.setdefault(found_with(file, table), []).append(site)
    return why_sites_disagree(sites_by_names)


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        ("y = pre.LabelEncoder().fit_transform(df.diagnosis)", "murmur.shared(LabelEncoder())"),
        ("compose.make_column_transformer((pre.OrdinalEncoder(), ['diagnosis'])).fit(df)", "the encoder"),
        ("y = df.diagnosis.astype('category').cat.codes", "pd.Categorical"),
        ("y = pd.Categorical(df.diagnosis).codes", "pd.Categorical"),
        ("y, names = df.diagnosis.factorize()", "pd.Categorical"),
        ("x = pd.get_dummies(df[['ldl', 'diagnosis']]).to_numpy('float32')", "pd.Categorical"),
        ("names, y = np.unique(df.diagnosis, return_inverse=True)", "sorted(set(labels))"),
        ("ids = {name: code for code, name in enumerate(sorted(set(df.diagnosis)), 1)}", "sorted(set(labels))"),
        ("def load(): ids = dict(zip(df.diagnosis.unique(), np.arange(9)))\nload()", "sorted(set(labels))"),
        ("names = sorted(set(df.diagnosis)); y = [names.index(name) for name in df.diagnosis]", "sorted(set(labels))"),
    ],
)
def test_a_site_that_lacks_a_class_is_named_with_the_line(code: str, remedy: str, tmp_path: Path):
    why = why_stopped(code, WITHOUT_FIRST, tmp_path)
    assert why.startswith("in train.py, line 3, classes or categories get other codes at north than at south, west")
    assert remedy in why


@pytest.mark.parametrize("convert", ["{}.values", "{}.to_numpy()", "np.array({})", "pre.StandardScaler().fit({})"])
def test_columns_in_another_order_are_named_unless_they_are_selected_or_translated(convert: str, tmp_path: Path):
    code = convert.format("df.select_dtypes('number')")
    assert "north are in another order" in why_stopped(code, SWAPPED, tmp_path)
    assert not why_stopped(convert.format("df[['ldl', 'hdl']]"), SWAPPED, tmp_path)
    assert not why_stopped(code, USUAL.rename(columns={"ldl": "cholesterin"}), tmp_path)


def test_columns_in_another_order_are_not_taken_for_other_dummies(tmp_path: Path):
    code = "pd.get_dummies(df.drop(columns='patient')).values"
    assert "north are in another order" in why_stopped(code, SWAPPED, tmp_path)
    assert not why_stopped(f"df = df[{[*USUAL]}]; {code}", SWAPPED, tmp_path)


@pytest.mark.parametrize(
    ("code", "other"),
    [
        ("y = pre.LabelEncoder().fit_transform(df.diagnosis)", USUAL[USUAL.diagnosis != "pneumonia"]),
        ("groups = pre.LabelEncoder().fit_transform(df.patient)", USUAL.assign(patient=USUAL.patient + "b")),
        (f"y = pd.Categorical(df.diagnosis, {NAMES}).codes", WITHOUT_FIRST),
        (f"x = pd.get_dummies(df.diagnosis).reindex(columns={NAMES}, fill_value=0).values", WITHOUT_FIRST),
        ("names = sorted(set(df.diagnosis)); df.groupby('diagnosis').size()", WITHOUT_FIRST),
        ("df.isna().values.any(); df.describe(); df.dropna()", SWAPPED),
    ],
    ids=["last class", "ids", "fixed categories", "aligned dummies", "only listed", "only checked"],
)
def test_lists_that_give_no_wrong_codes_pass(code: str, other: pd.DataFrame, tmp_path: Path):
    assert not why_stopped(code, other, tmp_path)


@pytest.mark.parametrize(
    "code",
    [
        "pre.LabelEncoder().fit(df.diagnosis)",
        "pre.OrdinalEncoder().fit(df[['diagnosis']])",
        "df.diagnosis.astype('category').cat.codes",
        "np.unique(df.diagnosis, return_inverse=True)",
        "pd.get_dummies(df.diagnosis).values",
        "ids = {name: code for code, name in enumerate(sorted(set(df.diagnosis)))}",
    ],
)
def test_no_hash_depends_on_the_name_that_one_patient_has(code: str, tmp_path: Path):
    file = write(tmp_path, f"{HEAD}{code}\nat_loop()\n")
    first, second = (pd.concat([USUAL, USUAL[:1].assign(diagnosis=name)]) for name in ("breast cancer", "cancer"))
    assert found_with(file, first) == found_with(file, second) != FoundNames()
    assert "other codes at north" in why_stopped(code, first, tmp_path)


SCRIPT = """
import sys, pandas as pd, torch, murmur
df = pd.read_csv(sys.argv[1])
{}
x = torch.tensor(pd.get_dummies(df.diagnosis).to_numpy("float32"))
model = torch.nn.Linear(x.shape[1], 1)
for epoch in murmur.epochs(range(1), model, (x,)):
    pass
"""
SHARED = "df['diagnosis'] = pd.Categorical(df.diagnosis, murmur.shared(sorted(df.diagnosis.dropna().unique()), 'd'))"


@pytest.mark.slow
def test_a_simulation_stops_before_round_1_until_the_categories_are_shared(tmp_path: Path):
    def run(line: str):
        file = write(tmp_path, SCRIPT.format(line))
        for site, table in {"a": USUAL, "b": WITHOUT_FIRST}.items():
            table.to_csv(tmp_path / f"{site}.csv")
        return simulate({site: Script(file, [tmp_path / f"{site}.csv"]) for site in "ab"}, strategy={"name": "fedavg"})

    with pytest.raises(OperatorError, match=r"train\.py, line 5, .* other codes at b than at a"):
        run("")
    assert run(SHARED).state_dict()["weight"].shape == (1, 3)
