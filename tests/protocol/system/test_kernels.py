"""MKL detects the processor before a second thread can use it."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.release

# MKL reads this variable if it has not detected the processor yet. 9 is the intermediate value between its two writes
# on a processor with AVX-512, where exp is then wrong by 1.5e-4.
HALFWAY = {"MKL_VML_DEBUG_CPU_TYPE": "9"}
ERROR = """
import os, torch, {module}
os.environ.update({halfway})
x = torch.linspace(-5, 2, 10_000)
print(float(((x.exp() - x.double().exp()) / x.double().exp()).abs().max()))
"""


@pytest.mark.matrix(at_most=1)
@pytest.mark.parametrize("module", ["murmur.engine.compute", "murmur.aggregation.optimizers"])
def test_what_computes_by_torch_knows_the_processor_before_its_first_step(module: str) -> None:
    code = ERROR.format(module=module, halfway=HALFWAY)
    assert "MKL_VML_DEBUG_CPU_TYPE" not in os.environ
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert float(done.stdout) < 2e-7
