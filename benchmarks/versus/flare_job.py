"""Runs the workload in NVIDIA FLARE's POC mode until it is killed: `python flare_job.py PORT`."""

# pyright: basic, reportArgumentType=false, reportMissingImports=false

import ctypes
import json
import os
import signal
import sys
from pathlib import Path

from nvflare.app_opt.pt.recipes.fedavg import FedAvgRecipe
from nvflare.recipe import PocEnv

SET_CHILD_SUBREAPER = 36  # FLARE starts daemons; this keeps them among this process's descendants
BUILDERS = ("workspace.WorkspaceBuilder", "static_file.StaticFileBuilder", "cert.CertBuilder")

folder = Path(os.environ["BENCH_FOLDER"])
clients = int(os.environ["BENCH_CLIENTS"])
here = Path(__file__).parent
ctypes.CDLL(None).prctl(SET_CHILD_SUBREAPER, 1, 0, 0, 0)
os.environ |= {"NVFLARE_POC_WORKSPACE": str(folder / "poc"), "PYTHONPATH": str(here)}
participants = [
    {"name": "server", "type": "server", "org": "bench", "fed_learn_port": int(sys.argv[1])},
    *({"name": f"site-{n}", "type": "client", "org": "bench"} for n in range(clients)),
    {"name": "admin@nvidia.com", "type": "admin", "org": "bench", "role": "project_admin"},
]
builders = [{"path": f"nvflare.lighter.impl.{name}"} for name in (*BUILDERS, "signature.SignatureBuilder")]
project = {"api_version": 3, "name": "bench", "description": "", "participants": participants, "builders": builders}
(folder / "project.yml").write_text(json.dumps(project))
recipe = FedAvgRecipe(
    model={"class_path": "flare_client.First", "args": {}},
    min_clients=clients,
    num_rounds=int(os.environ["BENCH_ROUNDS"]) + 1,  # a client notes the end of a round when the next one begins
    train_script=str(here / "flare_client.py"),
)
recipe.execute(PocEnv(num_clients=clients, project_conf_path=str(folder / "project.yml")))
signal.pause()
