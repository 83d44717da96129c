"""XGBoost for Flower apps: every site adds trees in each round (bagging), or the sites take turns (cyclic).

The model is XGBoost's JSON as one array of bytes. Trees can't be summed, so the server sees each site's.

Options:
    cyclic: one site per round continues the model; otherwise the trees of all sites are appended.
    max_bytes: the largest size of the trees that a site adds in a round, as JSON.

Fast version: none; this file always runs.
"""

import json
from typing import Any

import torch

from murmur import Algorithm, Ask, Sent, Server, Tensors


class FedXgb(Algorithm):
    cyclic: bool = False
    max_bytes: int = 1 << 18
    sees = "updates"
    weighting = "uniform"

    def ask(self, server: Server) -> Ask:
        turns = [client for client in server.state.get("sites", ()) if client in server.clients]
        if self.cyclic and turns:
            return Ask([turns[(server.round - 1) % len(turns)]])
        return Ask()

    def sends(self, model: Tensors) -> dict[str, Sent]:
        """Declare the trees' JSON, padded with spaces, four bytes in each value. Cyclic apps return the whole model."""
        if [*model] != ["0"] or model["0"].dtype != torch.uint8:
            raise ValueError("fedxgb needs a Flower app whose model is one array of bytes")
        size_bytes = self.max_bytes + (len(model["0"]) if self.cyclic else 0)
        length = (size_bytes + 3) // 4
        return {"trees": Sent((length,), most=2.0**51)}

    def step(self, server: Server, mean: Tensors) -> None:
        """Take the one site's model (cyclic), or append all sites' new trees to the current model (bagging)."""
        server.state.setdefault("sites", sorted(server.updates))  # round 1 shows who has the task
        site_models = [_parse_model(update["trees"].int(), client) for client, update in sorted(server.updates.items())]
        current = _parse_model(server.model["0"], "the server") if len(server.model["0"]) else None

        if current is not None:
            app_is_cyclic = _continues(_forest(site_models[0])["trees"], _forest(current)["trees"])
            if self.cyclic != app_is_cyclic:
                returned, advice = ("only new trees", "false") if self.cyclic else ("the whole model", "true")
                raise ValueError(f"the app returns {returned}: set cyclic = {advice} in strategy.options")

        if self.cyclic:
            parts = site_models[:1]
        elif current is None:
            parts = site_models
        else:
            parts = [current, *site_models]
        model, *additions = parts
        for addition in additions:
            _append(_forest(model), _forest(addition))

        text = json.dumps(model, separators=(",", ":")).encode()
        server.model["0"] = torch.frombuffer(bytearray(text), dtype=torch.uint8)


def _parse_model(values: torch.Tensor, sender: str) -> Any:
    try:
        model = json.loads(values.numpy().tobytes())
        _forest(model)["iteration_indptr"]  # raises for other boosters and for older formats
    except ValueError, KeyError, TypeError:
        raise ValueError(f'{sender} has no gbtree model from save_raw("json") of XGBoost 2 or newer') from None
    return model


def _forest(model: Any) -> dict[str, Any]:
    return model["learner"]["gradient_booster"]["model"]


def _continues(trees: list[Any], before: list[Any]) -> bool:
    """Return whether `trees` begins with the trees in `before`, and has more."""
    return len(trees) > len(before) and all(
        old["split_conditions"] == new["split_conditions"] for old, new in zip(before, trees, strict=False)
    )


def _append(forest: dict[str, Any], other: dict[str, Any]) -> None:
    """Append the trees of `other` to `forest`, and renumber them."""
    count = len(forest["trees"])
    forest["trees"] += [tree | {"id": count + n} for n, tree in enumerate(other["trees"])]
    forest["tree_info"] += other["tree_info"]  # the class of each tree
    forest["iteration_indptr"] += [count + end for end in other["iteration_indptr"][1:]]
    forest["gbtree_model_param"]["num_trees"] = str(len(forest["trees"]))
