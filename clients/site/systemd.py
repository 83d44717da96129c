"""The systemd unit that runs a site's agent."""

import shutil
import sys
from pathlib import Path

from murmur.protocol.errors import OperatorError

from ..settings import Settings, load_settings

TEMPORARY_FOLDERS = (Path("/tmp"), Path("/var/tmp"))  # PrivateTmp replaces them with empty ones
# A command with "+" runs outside the unit's restrictions, and one with "-" may fail or be missing. CUDA would call
# nvidia-modprobe itself to create /dev/nvidia-uvm, but that program is setuid, which NoNewPrivileges disables.
UNIT = """[Unit]
Description=Murmur agent
After=network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
WorkingDirectory={folder}
ExecStartPre=-+/usr/bin/nvidia-modprobe -u -c 0{create_workdir}
ExecStart={command} client join --dir {argument}
User={user}
UMask=0077
Environment={triton_cache}
{path_rules}
Restart=always
RestartSec=5
KillMode=mixed
TimeoutStopSec=30
LimitNOFILE=65536
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=read-only
PrivateTmp={private_tmp}
ProtectControlGroups=yes{unless_sandboxing}
CapabilityBoundingSet=

[Install]
WantedBy=multi-user.target
"""


def systemd_unit(directory: Path, user: str, data: tuple[Path, ...]) -> str:
    """Return the text of a systemd unit that runs an agent in a sandbox.

    Args:
        directory: The client's folder, as an absolute path. The agent may write there, and in its `workdir`.
        user: The account that runs the agent.
        data: Folders that the agent may read but not write, as absolute paths.

    Raises:
        OperatorError: The folder is not a client's, or a path has a quote, a backslash or an unprintable character.
    """
    settings = load_settings(directory)
    data += tuple(Path(source) for source in settings.open_tasks.values() if Path(source).is_absolute())

    workdir = settings.workdir.resolve()
    has_outer_workdir = not workdir.is_relative_to(directory.resolve())
    writable = [directory, workdir] if has_outer_workdir else [directory]

    executable = shutil.which("murmur")
    command = [executable] if executable else [sys.executable, "-m", "murmur"]
    for path in (*writable, *data, command[0]):
        if any(character in "\"'\\" or not character.isprintable() for character in str(path)):
            raise OperatorError(f"{path} has a character with a special meaning for systemd: use another folder")

    needed_paths = [*writable, *data, *_paths_in_options(settings), Path(command[0])]
    needs_shared_tmp = any(_is_temporary(path) for path in needed_paths)
    if needs_shared_tmp:
        writable += TEMPORARY_FOLDERS

    path_rules = [f"ReadWritePaths={_quote(str(path))}" for path in writable]
    path_rules += [f"ReadOnlyPaths={_quote(f'-{path}')}" for path in data]  # with "-", a path may be missing
    # Within the unit, the folder above it is read-only.
    create_workdir = f"\nExecStartPre=-+/sbin/runuser -u {user} -- mkdir -p {_quote_argument(workdir)}"
    return UNIT.format(
        command=" ".join(map(_quote, command)),
        argument=_quote_argument(directory),
        folder=str(directory).replace("%", "%%"),  # used literally, without quotes
        user=user,
        create_workdir=create_workdir if has_outer_workdir else "",
        triton_cache=_quote(f"TRITON_CACHE_DIR={directory}/.cache/triton"),  # its default is in the home folder
        path_rules="\n".join(path_rules),
        private_tmp="no" if needs_shared_tmp else "yes",
        # bubblewrap mounts /proc, which the first setting prevents. The second blocks the system call openat2.
        unless_sandboxing="" if settings.open_tasks else "\nProtectKernelTunables=yes\nRestrictSUIDSGID=yes",
    )


def _paths_in_options(settings: Settings) -> list[Path]:
    values = [value for entry in settings.tasks.values() for value in entry.options.values()]
    return [Path(value) for value in values if isinstance(value, str) and value.startswith("/")]


def _is_temporary(path: Path) -> bool:
    """Return whether a path, or the target of its links, is in a temporary folder."""
    return any(folder in (*path.parents, *path.resolve().parents) for folder in TEMPORARY_FOLDERS)


def _quote_argument(path: Path) -> str:
    """Quote a path for a unit's command, where $ also starts a variable."""
    return _quote(str(path).replace("$", "$$"))


def _quote(word: str) -> str:
    """Quote a word for a systemd unit, where % starts a specifier."""
    word = word.replace("%", "%%")
    return f'"{word}"' if " " in word else word
