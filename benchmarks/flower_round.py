"""A masked round with SecAgg+ of flwr 1.41: its own workflow and client mod, without a network.

Measures the stage in which clients mask, and the two stages in which the server sums and unmasks. Excludes copying of
messages between them, the strategy's averaging, and training.
"""

import copy
import logging
import os
from collections.abc import Callable, Collection, Iterable
from typing import Any, cast

import numpy as np

from murmur.privacy.masks import Array

from .masked_round import Spent, Stopwatch

os.environ["FLWR_TELEMETRY_ENABLED"] = "0"


def play(updates: list[Array], weights: list[int], *, dropped: Collection[int] = ()) -> Spent:
    """A round with its defaults: clipping_range 8, quantization_range 2**22, modulus_range 2**32, max_weight 1000."""
    from flwr.app import ConfigRecord, Context, RecordDict
    from flwr.common import ndarrays_to_parameters, parameters_to_ndarrays
    from flwr.compat.common import recorddict_compat as compat
    from flwr.server.compat.legacy_context import LegacyContext
    from flwr.server.workflow.constant import MAIN_CONFIGS_RECORD, MAIN_PARAMS_RECORD, Key
    from flwr.server.workflow.secure_aggregation.secaggplus_workflow import SecAggPlusWorkflow, WorkflowState
    from flwr.supercore.task_identity import TaskIdentity

    # Our identity in its messages.
    TaskIdentity.run_id = 1
    TaskIdentity.node_id = 1 << 20
    TaskIdentity.task_id = 1
    logging.getLogger("flwr").setLevel(logging.ERROR)
    n = len(weights)
    threshold = 2 * len(weights) // 3 + 1
    grid: Any = _Grid(updates, weights, dropped)  # implements what the workflow needs of flwr's Grid
    context = LegacyContext(
        Context(run_id=1, node_id=0, node_config={}, state=RecordDict(), run_config={}),
        strategy=_strategy(n),
        client_manager=_manager(n),
    )
    empty = ndarrays_to_parameters([np.zeros(1, np.float32)])  # the clients' initial model is irrelevant here
    context.state.config_records[MAIN_CONFIGS_RECORD] = ConfigRecord({Key.CURRENT_ROUND: 1})
    context.state.array_records[MAIN_PARAMS_RECORD] = compat.parameters_to_arrayrecord(empty, keep_input=True)
    workflow = SecAggPlusWorkflow(num_shares=n, reconstruction_threshold=threshold)
    state = WorkflowState()
    server = Stopwatch()
    stages = (workflow.setup_stage, workflow.share_keys_stage)
    if not all(stage(grid, context, state) for stage in stages):
        raise RuntimeError("flwr's set-up was given up")
    grid.aside_s = 0.0
    for stage in (workflow.collect_masked_vectors_stage, workflow.unmask_stage):
        if not server(lambda stage=stage: stage(grid, context, state)):
            raise RuntimeError("flwr's sum was given up")
    result = compat.arrayrecord_to_parameters(context.state.array_records[MAIN_PARAMS_RECORD], keep_input=True)
    return Spent(
        mask_s=grid.masking.spent_s / (n - len(dropped)),
        server_s=server.spent_s - grid.aside_s,
        upload_bytes=grid.upload_bytes / (n - len(dropped)),
        mean=parameters_to_ndarrays(result)[0],
    )


class _Grid:
    """Passes messages between the server and the clients' mod, and measures both separately."""

    def __init__(self, updates: list[Array], weights: list[int], dropped: Collection[int]) -> None:
        from flwr.app import Context, RecordDict

        self._updates = updates
        self._weights = weights
        self._dropped = dropped
        self._contexts = [
            Context(run_id=1, node_id=i + 1, node_config={}, state=RecordDict(), run_config={})
            for i in range(len(weights))
        ]
        self.masking = Stopwatch()
        self._all = Stopwatch()
        self.upload_bytes = 0.0

    @property
    def aside_s(self) -> float:
        """CPU seconds outside the server since the last reset."""
        return self._all.spent_s

    @aside_s.setter
    def aside_s(self, value: float) -> None:
        self._all.spent_s = value

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> list[Any]:
        return self._all(lambda: [self._reply_to(message) for message in messages])

    def _reply_to(self, message: Any) -> Any:
        from flwr.app import Error, Message
        from flwr.client.mod.secure_aggregation.secaggplus_mod import secaggplus_mod
        from flwr.common.secure_aggregation.secaggplus_constants import RECORD_KEY_CONFIGS
        from flwr.common.secure_aggregation.secaggplus_constants import Key as SecKey

        i = message.metadata.dst_node_id - 1
        message = copy.deepcopy(message)  # like a network
        stage = message.content.config_records[RECORD_KEY_CONFIGS][SecKey.STAGE]
        masks = stage == _stages()[2]
        if masks and i in self._dropped:
            return Message(Error(code=1, reason="dropped out"), reply_to=message)
        training = Stopwatch()

        def train(instruction: Any, _: Any) -> Any:
            return training(lambda: self._fit_reply(instruction, i))

        stopwatch = self.masking if masks else Stopwatch()
        reply = stopwatch(lambda: secaggplus_mod(message, self._contexts[i], train))
        stopwatch.spent_s -= training.spent_s
        if masks:
            masked_parameters = reply.content.config_records[RECORD_KEY_CONFIGS][SecKey.MASKED_PARAMETERS]
            self.upload_bytes += sum(map(len, cast("list[bytes]", masked_parameters)))
        return reply

    def _fit_reply(self, instruction: Any, i: int) -> Any:
        from flwr.app import Message
        from flwr.common import Code, FitRes, Status, ndarrays_to_parameters
        from flwr.compat.common import recorddict_compat as compat

        parameters = ndarrays_to_parameters([self._updates[i % len(self._updates)]])
        fit_result = FitRes(
            status=Status(Code.OK, ""), parameters=parameters, num_examples=self._weights[i], metrics={}
        )
        return Message(compat.fitres_to_recorddict(fit_result, keep_input=True), reply_to=instruction)


def _stages() -> tuple[str, ...]:
    from flwr.common.secure_aggregation.secaggplus_constants import Stage

    return Stage.all()


def _manager(n: int) -> Any:
    """A client manager with n clients, used only for their ids."""
    from flwr.server.client_manager import SimpleClientManager
    from flwr.server.client_proxy import ClientProxy

    def unused(*_: Any, **__: Any) -> Any:
        raise NotImplementedError

    names = ("get_properties", "get_parameters", "fit", "evaluate", "reconnect")
    proxy: Callable[[str], Any] = type("Proxy", (ClientProxy,), dict.fromkeys(names, unused))
    manager = SimpleClientManager()
    for i in range(n):
        client_proxy = proxy(str(i + 1))
        client_proxy.node_id = i + 1
        manager.register(client_proxy)
    return manager


def _strategy(n: int) -> Any:
    """FedAvg that selects all clients and returns the workflow's mean, instead of averaging n copies of it."""
    from flwr.server.strategy import FedAvg

    class Taken(FedAvg):
        def aggregate_fit(self, server_round: int, results: Any, failures: Any) -> Any:
            return results[0][1].parameters, {}

    return Taken(fraction_fit=1.0, min_fit_clients=n, min_available_clients=n)
