"""Find the process of a client's agent, from another process on its machine."""

from pathlib import Path


def agent_pid(directory: Path, locks: Path = Path("/proc/locks")) -> int | None:
    """Return the process id of the agent that has locked a client's folder, or None if there is none.

    It reads the kernel's lock table, because trying the lock could disturb the agent.
    """
    try:
        inode = (directory / "agent.lock").stat().st_ino
        lines = locks.read_text().splitlines()
    except OSError:
        return None

    for line in lines:
        fields = line.split()  # "1: FLOCK  ADVISORY  WRITE 4711 08:01:1234 0 EOF"
        if len(fields) < 6:
            continue
        _, lock_type, _, _, pid, device_and_inode = fields[:6]
        if lock_type == "FLOCK" and device_and_inode.rpartition(":")[2] == str(inode):
            return int(pid)
    return None
