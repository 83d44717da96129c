"""A fork server that has imported a script's large libraries, so that its starts share their time and memory."""

import atexit
import os
import socket
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection

import torch

from murmur.protocol.system.forks import importing_for_forks, set_environment

from ..machine.fork_server import ForkedProcess, ForkServer, fork, serve, start_fork_server
from ..task.empty_tokenizers import refuse_empty_tokenizers
from ..task.offline import OFFLINE, offline_variables
from . import SCRIPT_MODULES

Imports = tuple[tuple[str, str], ...]  # pairs of a module and one of its members, or ""

# A rank sets these for its process group. Libraries read them when they join one, not when they are imported.
_RANK_VARIABLES = ("LOCAL_WORLD_SIZE", "GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
_LIBRARIES_WITHOUT_HUB = ("matplotlib", "pandas", "scipy", "seaborn", "sklearn", "torchvision")  # of Hugging Face

_servers: dict[object, ForkServer] = {}  # only the newest one, by its imports and its variables


def script_environment() -> dict[str, str]:
    """Return a script's variables. A plot's window would wait for a person, and Hydra would hide an error."""
    return {**os.environ, "MPLBACKEND": "agg", "HYDRA_FULL_ERROR": "1"}


def fork_with(imports: Imports, function: Callable[[Connection], object], **output: int) -> ForkedProcess:
    """Run a function in a new process, like `fork`."""
    if not imports or torch.cuda.is_available():  # an import may start CUDA, which a fork then can't use
        return fork(function, SCRIPT_MODULES, **output)

    key = _key(imports, os.environ)
    if key not in _servers:
        _close_server()
        _servers[key] = _start_server(imports)
    try:
        return _servers[key].fork(function, **output)
    except ConnectionError:  # an import has crashed it, which the script will show
        return fork(function, SCRIPT_MODULES, **output)


def preload_for_sites(imports: Imports) -> None:
    """Fork the server that a site's ranks would start for these imports. All later forks of this process share it.

    The conditions are those of `ForkServer.fork_from_this_process`.
    """
    if imports:
        offline = offline_variables()
        prepare = partial(_import_for_sites, imports, script_environment() | offline)
        _servers[_key(imports, os.environ | offline)] = ForkServer.fork_from_this_process(prepare)


@atexit.register
def _close_server() -> None:
    while _servers:
        _servers.popitem()[1].close()  # it ends with the last of its scripts


def _start_server(imports: Imports) -> ForkServer:
    serve_imports = partial(_serve, imports, script_environment())
    with open(os.devnull, "wb") as nowhere:
        process = fork(serve_imports, SCRIPT_MODULES, stdout=nowhere.fileno(), stderr=nowhere.fileno())
    os.close(process.sentinel)
    with process.link:
        return ForkServer(socket.socket(fileno=os.dup(process.link.fileno())))


def _key(imports: Imports, environment: Mapping[str, str]) -> object:
    """Return what a server depends on: its imports, and the variables that those may read."""
    unread = {*_RANK_VARIABLES}
    if all(module.partition(".")[0] in _LIBRARIES_WITHOUT_HUB for module, _ in imports):
        unread |= OFFLINE.keys()
    variables = {name: value for name, value in environment.items() if name not in unread}
    return imports, *sorted(variables.items())


def _serve(imports: Imports, environment: Mapping[str, str], link: Connection) -> None:
    start_fork_server().close()
    _import(imports, environment)

    descriptor = os.dup(link.fileno())
    link.close()
    serve(descriptor)


def _import_for_sites(imports: Imports, environment: Mapping[str, str]) -> None:
    with open(os.devnull, "wb") as nowhere:
        for standard_stream in (1, 2):
            os.dup2(nowhere.fileno(), standard_stream)
    if not torch.cuda.is_available():  # otherwise `fork_with` never asks this server
        _import(imports, environment)


def _import(imports: Imports, environment: Mapping[str, str]) -> None:
    set_environment(environment)
    refuse_empty_tokenizers()
    with importing_for_forks():
        for module, member in imports:
            with suppress(Exception):  # the script's own import reports it
                getattr(import_module(module), member, None)  # a library may import its members on demand
