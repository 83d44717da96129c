"""Writes tiny Flower apps with any ServerApp, and runs them in Flower and in Murmur.

Site k moves the weights towards a target of its own, at the rate `lr`, and has 10 (k + 1) examples. Site 0 is an
outlier. An update also depends on every other setting that a test may send.
"""

import runpy
import textwrap
from pathlib import Path
from typing import Any

import flower_reference
import numpy as np

from murmur.protocol.recipe import apply_changes, parse_recipe
from murmur.simulation import History, simulate

HEADER = """
import numpy as np
from flwr.app import *
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import *
from flwr.server import *
from flwr.server.workflow import *
from flwr.serverapp import ServerApp
from flwr.{api}.strategy import *
from flwr.{client_api}.mod import *

SIZE = {size}

def first():
    return [np.linspace(-1, 1, SIZE, dtype="float32"), np.ones((2, 2), "float32")]

def step(weights, config, context):
    site = context.node_config["partition-id"]
    rng = np.random.default_rng(site)
    targets = [rng.normal(0, 1 if site else 5, array.shape) for array in weights]
    rate = config.get("lr", 0.3) / (1 + config.get("proximal-mu", config.get("proximal_mu", 0)))
    shift = 0.01 * config.get("shift", config.get("server-round", 0))
    shift += context.run_config.get(context.run_config.get("shift-by"), 0)
    trained = [(w + rate * (target - w) + shift).astype("float32") for w, target in zip(weights, targets)]
    return trained, {examples}, 1.0 + site
"""
MESSAGE_API = """
client = ClientApp()

@client.train(mods=[{mods}])
def train(message, context):
    ((arrays_key, arrays),) = message.content.array_records.items()
    assert arrays_key == context.run_config.get("arrays-key", "arrays")
    (config,) = message.content.config_records.values()
    weights, examples, loss = step(arrays.to_numpy_ndarrays(), config, context)
    metrics = {{"num-examples": examples, "train_loss": loss, "batches": 100 - examples % 97, "cost": 1 / loss}}
    content = RecordDict({{"arrays": ArrayRecord(weights), "metrics": MetricRecord(metrics)}})
    return Message(content, reply_to=message)

@client.evaluate()
def evaluate(message, context):
    (config,) = message.content.config_records.values()
    metrics = MetricRecord({{"num-examples": 1, "batches": 1, "loss": config.get("shift", 0)}})
    return Message(RecordDict({{"metrics": metrics}}), reply_to=message)

server = ServerApp()

@server.main()
def main(grid, context):
    arrays, rounds = ArrayRecord(first()), context.run_config["num-server-rounds"]
    strategy = {strategy}
    {start}
"""
LEGACY_API = """
class Client(NumPyClient):
    def __init__(self, context):
        self.site = context

    def get_parameters(self, config):
        return first()

    def fit(self, parameters, config):
        weights, examples, loss = step(parameters, config, self.site)
        return weights, examples, {{"train_loss": loss}}

    def evaluate(self, parameters, config):
        return 0.0, 1, {{}}

client = ClientApp(client_fn=lambda context: Client(context).to_client(), mods=[{mods}])

def components(context):
    FIRST = dict(initial_parameters=ndarrays_to_parameters(first()))
    config = ServerConfig(num_rounds=context.run_config["num-server-rounds"])
    return ServerAppComponents(strategy={strategy}, config=config)

server = ServerApp(server_fn=components)
"""


class TinyApp:
    """An app of three rounds in a folder. `code` comes before its ServerApp, and `ending` after it."""

    def __init__(
        self,
        folder: Path,
        strategy: str = "FedAvg()",
        *,
        legacy: bool = False,
        code: str = "",
        ending: str = "",
        start: str = "strategy.start(grid, arrays, rounds)",
        mods: str = "",
        size: int = 5,
        examples: str = "10 * (site + 1)",
        run_config: dict[str, Any] | None = None,
    ) -> None:
        self.folder = folder
        self._run_config = {"num-server-rounds": 3} | (run_config or {})
        api, client_api = ("server", "client") if legacy else ("serverapp", "clientapp")
        header = HEADER.format(api=api, client_api=client_api, size=size, examples=examples)
        body = (LEGACY_API if legacy else MESSAGE_API).format(strategy=strategy, start=start, mods=mods)
        self._file = folder / "tiny.py"
        self._file.write_text(header + textwrap.dedent(code) + body + textwrap.dedent(ending))

        components = f'clientapp = "{self._file}:client"\nserverapp = "{self._file}:server"\n'
        config = "".join(f"{key} = {value!r}\n" for key, value in self._run_config.items())
        project = f"[tool.flwr.app.components]\n{components}[tool.flwr.app.config]\n{config}"
        (folder / "pyproject.toml").write_text(project)

    def in_flower(self, clients: int = 7, **run_config: Any) -> np.ndarray:
        app = runpy.run_path(str(self._file))
        arrays = flower_reference.final_arrays(app["client"], app["server"], clients, self._run_config | run_config)
        return np.concatenate([array.ravel() for array in arrays])

    def simulate(self, clients: int = 7, *, masked: bool = False, **changes: Any) -> History:
        """Simulate the app with a recipe that has only these settings, named as in `train__lr`."""
        recipe = parse_recipe(apply_changes({"name": "t", "task": "t", "secure": {"on": masked}}, changes))
        return simulate(f"flower:{self.folder}", recipe, clients=clients, secure="ideal" if masked else "off")

    def in_murmur(self, clients: int = 7, *, masked: bool = False, **changes: Any) -> np.ndarray:
        model = self.simulate(clients, masked=masked, **changes).state_dict()
        return np.concatenate([model[name].numpy().ravel() for name in ("0", "1")])
