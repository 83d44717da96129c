"""Run a command on this machine's GPUs, or on two stand-in GPUs if it has none.

python tests/on_gpu.py pytest -m gpu tests/gpu
"""

import os
import subprocess
import sys
from pathlib import Path

STAND_IN = Path(__file__).resolve().with_name("stand_in_gpu")
FINDS_GPU = [sys.executable, "-c", "import sys, torch; sys.exit(not torch.cuda.is_available())"]

if __name__ == "__main__":
    if subprocess.run(FINDS_GPU).returncode:
        os.environ.setdefault("STAND_IN_GPUS", "2")
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(STAND_IN), os.environ.get("PYTHONPATH")]))
        subprocess.run(FINDS_GPU, check=True)
    os.execvp(sys.argv[1], sys.argv[1:])
