"""`murmur client ranks --stdio`: what a site's launcher starts, and its side of the messages in `pipes`.

A launcher that starts several processes, such as `srun --ntasks=4`, makes each one a rank, and rank 0 talks to the
agent. A single process forks the ranks itself, one for each GPU that it sees, and passes their messages on.
"""

import contextlib
import logging
import os
import shutil
import threading
from collections.abc import Mapping
from pathlib import Path
from tempfile import mkdtemp
from typing import Any, NoReturn

from murmur import __version__
from murmur.engine.machine.gpus import gpu_count, rank_environment
from murmur.engine.machine.launchers import LaunchedRank, read_launched_rank
from murmur.engine.task.error_text import public_text
from murmur.engine.task.plan_check import check_offload
from murmur.protocol.errors import MurmurError, OperatorError
from murmur.protocol.reasons import to_json
from murmur.protocol.recipes.training import Parallel
from murmur.protocol.system import logs
from murmur.protocol.system.folders import require_readable_data

from ..trainer.processes import RankProcesses
from .pipes import AgentPipes, leave_pipes, read_opening
from .sandbox import Sandbox


def main(rendezvous: str = "") -> int:
    """Serve an agent until it is done, and return the exit code. `rendezvous` is as for `read_launched_rank`."""
    logs.to_stderr(logging.WARNING)
    place = _place_among_several(rendezvous)
    if place and place.rank > 0:
        leave_pipes()
        return _serve_as_rank(place, None, None)

    try:
        opening = read_opening()
        if opening["version"] != __version__:
            raise OperatorError(
                f"the launcher starts Murmur {__version__}, and the agent has {opening['version']}: install the same"
            ).without_data()
        if opening["sandbox"] and place:
            raise OperatorError(
                "confined ranks have no network between them: let the launcher start one process with all GPUs"
            ).without_data()
        if opening["folder"]:
            _require_shared(opening["folder"])
        if opening["sandbox"]:
            # Only bubblewrap enters the folder: this process could load a program that confined code has left there.
            python_code = f"from {__name__} import serve_request; exit(serve_request(data={opening['data']!r}))"
            Sandbox(**opening["sandbox"]).enter(python_code, opening["folder"])
        if opening["folder"]:
            os.chdir(opening["folder"])
    except EOFError:
        return 1
    except MurmurError as error:
        return _refuse(AgentPipes(), error)
    return serve_request(place, data=opening["data"])


def serve_request(place: LaunchedRank | None = None, *, data: str) -> int:
    """Read the agent's request and carry it out, as rank 0 of several or else alone. Return the exit code.

    `data` is as in `Launcher`.
    """
    agent = AgentPipes()
    try:
        request = agent.receive()
        if data:
            require_readable_data(Path(data))
        if "check" in request:
            from ..checks.launched_check import answer_check

            _require_shared(request["check"]["folder"])
            answer_check(agent, request["check"], ranks=place.world if place else 0)
            return 0

        folder = _require_shared(request["train"]["folder"])
        if place:
            return _serve_as_rank(place, agent, folder)
        _fork_and_relay(agent, request["train"])
    except EOFError:
        return 1
    except MurmurError as error:
        return _refuse(agent, error)


def _place_among_several(rendezvous: str) -> LaunchedRank | None:
    """Return this process's rank if the launcher has started several, or else None."""
    is_numbered = "RANK" in os.environ or "SLURM_PROCID" in os.environ
    place = read_launched_rank(os.environ, rendezvous) if is_numbered else None
    return place if place and place.world > 1 else None


def _require_shared(folder: str) -> Path:
    if not os.access(folder, os.W_OK):
        raise OperatorError(
            "the trainer can't write to the agent's work folder: set workdir in client.toml to a folder that both "
            f"have under the same path ({folder})"
        )
    return Path(folder)


def _refuse(agent: AgentPipes, error: MurmurError) -> int:
    agent.send({"failed": {"problem": error.problem() | {"public": to_json(public_text(error))}}})
    return 1


def _serve_as_rank(place: LaunchedRank, agent: AgentPipes | None, folder: Path | None) -> int:
    from murmur.engine.processes.agent_link import PipedAgent
    from murmur.engine.processes.multi_node import serve_agent

    return serve_agent(place, PipedAgent(agent, folder) if agent and folder else None)


def _fork_and_relay(agent: AgentPipes, request: Mapping[str, Any]) -> NoReturn:
    """Fork the ranks that the plan needs, and pass messages between them and the agent until it is done."""
    plan = Parallel.model_validate(request["parallel"])
    check_offload(plan, gpu_count())
    processes = (gpu_count() or 1) if request["processes"] == "auto" else request["processes"]
    world = plan.world(processes)

    # Process ids repeat in containers, so the ranks meet in a folder of their own.
    meeting_place = Path(mkdtemp(prefix="murmur-"))
    ranks = RankProcesses(world, request["task"]["reference"], request["task"]["options"], meeting_place, None)
    ranks.start(rank_environment(world))
    agent.send({"hello": {"world": world, "reporting": world}})

    def pass_to_ranks() -> NoReturn:
        with contextlib.suppress(EOFError, OSError):
            while "end" not in (message := agent.receive()):
                ranks.send(message)
        ranks.kill()
        shutil.rmtree(meeting_place, ignore_errors=True)
        os._exit(0)

    threading.Thread(target=pass_to_ranks, name="agent", daemon=True).start()
    while True:
        for rank, message in ranks.receive(timeout_s=1.0):
            agent.send(message | {"rank": rank})
