"""The step of deploy/Containerfile that installs what Triton needs, run without a container engine."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

CONTAINERFILE = Path(__file__).parents[2] / "deploy" / "Containerfile"


@pytest.mark.parametrize(("torch", "gets_compiler"), [("cpu", False), ("cu130", True), ("", True)])
def test_only_a_client_image_for_gpus_gets_a_compiler(tmp_path: Path, torch: str, gets_compiler: bool):
    client_stage = CONTAINERFILE.read_text().partition("FROM runtime AS client\n")[2].replace("\\\n", "")
    (step,) = re.findall("^RUN (.*)", client_stage, re.MULTILINE)
    programs = {"apt-get": 'echo apt-get "$@"', "rm": "", "python3": f'exec "{sys.executable}" "$@"'}
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    environment = {"PATH": str(tmp_path), "TORCH": torch}
    output = subprocess.run(["/bin/sh", "-c", step], env=environment, capture_output=True, text=True, check=True).stdout
    assert ("gcc libc6-dev" in output) == gets_compiler
    assert re.findall("^USER (.*)", client_stage, re.MULTILINE)[-1] == "10001"
