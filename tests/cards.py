"""Runs the code of a model card, as a colleague would who has only the card and the model's file."""

import re
from contextlib import chdir
from pathlib import Path
from typing import Any


def predict_function(card: str, folder: Path) -> Any:
    (code,) = re.findall(r"^```python\n(.*?)^```$", card, re.DOTALL | re.MULTILINE)
    variables: dict[str, Any] = {}
    with chdir(folder):
        exec(code, variables)
    return variables["predict"]
