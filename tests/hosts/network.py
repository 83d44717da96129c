"""Several test hosts on one Linux machine. They need root, iproute2 and util-linux.

Each has its own address, name, user, processes, home, /tmp and /dev/shm. They share the kernel and the installation.
Their switch has no route out, and they change no setting of the machine. All of them end when this process does.
"""

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import psutil

from ..waiting import wait_until

SUBNET = "10.222.0"
CHECKOUT = Path(__file__).parents[2]
UNSHARE = ["unshare", "--net", "--mount", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
ENVIRONMENT = {
    "PATH": f"{sys.prefix}/bin:/usr/sbin:/usr/bin",
    "HOME": "/home/user",
    "LANG": "C.UTF-8",
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    "COLUMNS": "200",
}

# The installation may be below a folder that gets covered, so it is mounted again.
BOOT = """
mkdir -p home/user tmp python venv checkout
chmod 1777 tmp
chown {uid} home/user
(cat /etc/passwd; echo user:x:{uid}:{uid}::/home/user:/bin/sh) >passwd
echo nameserver 127.0.0.1 >resolv.conf
touch hosts
hostname {name}
for file in passwd hosts resolv.conf; do mount --bind $file /etc/$file; done
mount --bind {python} python
mount --bind {venv} venv
mount --bind {checkout} checkout
mount -t tmpfs -o mode=755 none /root
mount -t tmpfs none /dev/shm
mount -c --bind home /home
mount -c --bind tmp /tmp
mkdir -p {python} {venv} {checkout}
mount -c -o bind,ro checkout {checkout}
mount -c -o bind,ro python {python}
mount -c -o bind,ro venv {venv}
ip link set lo up
echo ready
cat  # process 1 lives until its input is closed
exit
"""


def why_unavailable() -> str:
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "unshare", "setpriv", "squid"))):
        return "separate hosts need root, iproute2, util-linux and squid-openssl"
    links = "ip link add lan type bridge && ip link add one type veth peer other"
    trial = subprocess.run([*UNSHARE, "sh", "-c", links], capture_output=True, text=True)
    return f"this machine allows no separate hosts: {trial.stderr}" if trial.returncode else ""


class Host:
    """One machine. Its files stay in `folder`, so it can be switched off and on again."""

    def __init__(self, name: str, number: int, folder: Path) -> None:
        self.name = name
        self.address = f"{SUBNET}.{number}"
        self.folder = folder
        self.home = folder / "home/user"
        self._uid = 42000 + number
        self._started: list[subprocess.Popen[bytes]] = []

        folder.mkdir(parents=True, exist_ok=True)
        paths = {"python": sys.base_prefix, "venv": sys.prefix, "checkout": str(CHECKOUT)}
        boot = BOOT.format(name=name, uid=self._uid, **{key: shlex.quote(path) for key, path in paths.items()})
        self._init = subprocess.Popen(
            [*UNSHARE, "bash", "-ec", boot], cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, umask=0o022
        )
        assert self._init.stdout.readline() == b"ready\n", f"cannot create the host {name}"
        self.pid = psutil.Process(self._init.pid).children()[0].pid

        if self.attempt(f"test -r {shlex.quote(__file__)} -a -x {shlex.quote(sys.executable)}").returncode:
            self._uid = 0  # only root can read this checkout

    def attempt(self, command: str, *, root: bool = False) -> subprocess.CompletedProcess[str]:
        """Run a shell command in the home folder. `stdout` includes its errors."""
        words = self._enter(f"exec 2>&1; set -e; {command}", root)
        return subprocess.run(words, env=ENVIRONMENT, input="", text=True, stdout=subprocess.PIPE, timeout=600)

    def run(self, command: str, *, root: bool = False) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.attempt(command, root=root)
        assert done.returncode == 0, f"{self.name}: {command}\n{done.stdout}"
        return done.stdout

    def start(self, command: str, name: str) -> subprocess.Popen[bytes]:
        """Start a program, with NAME.log and NAME.pid in the home folder."""
        words = self._enter(f"echo $$ >{name}.pid; exec >>{name}.log 2>&1; exec {command}", root=False)
        self._started.append(subprocess.Popen(words, env=ENVIRONMENT, stdin=subprocess.DEVNULL))
        return self._started[-1]

    def stop(self, name: str) -> None:
        self.run(f"pid=$(cat {name}.pid); kill $pid; while kill -0 $pid; do sleep 0.1; done")

    def log(self, name: str) -> str:
        file = self.home / f"{name}.log"
        return file.read_text() if file.exists() else ""

    def wait_for(self, name: str, text: str, times: int = 1) -> None:
        """Wait until a program has logged a text this often."""
        wait_until(lambda: self.log(name).count(text) >= times, 180, f"{text!r} on {self.name}", every_s=0.2)

    def write(self, name: str, text: str) -> None:
        (self.home / name).write_text(text)
        os.chown(self.home / name, self._uid, self._uid)

    def close(self) -> None:
        if self._init.returncode is None:
            self._init.communicate()
        for process in self._started:
            process.wait()

    def _enter(self, command: str, root: bool) -> list[str]:
        words = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--uts", "--ipc", "--pid"]
        if not root:  # as in the coordinator's systemd unit, the user may listen on port 443
            words += ["setpriv", f"--reuid={self._uid}", f"--regid={self._uid}", "--clear-groups"]
            words += ["--inh-caps=+net_bind_service", "--ambient-caps=+net_bind_service"]
        return [*words, "bash", "-c", f"cd; {command}"]


class Network:
    """Hosts at one switch. All know each as NAME and NAME.test. As on Debian, a host's own NAME is 127.0.1.1."""

    def __init__(self, folder: Path) -> None:
        self.hosts: dict[str, Host] = {}
        self._folder = folder
        self._addresses: dict[str, str] = {}
        self._switch = Host("switch", 1, folder / "switch")
        self._switch.run("ip link add lan up type bridge", root=True)

    def power_on(self, name: str) -> Host:
        """Add a host. A known name gets its earlier addresses and files."""
        number = 10 + [*self.hosts, name].index(name)
        host = Host(name, number, self._folder / name)
        self.hosts[name] = host

        cable = f"ip link add to-{name} up type veth peer eth0 address 02:00:00:00:00:{number:02x} netns {host.pid}"
        subprocess.run(["nsenter", f"--target={self._switch.pid}", "--net", *cable.split()], check=True)
        host.run(f"ip address add {host.address}/24 dev eth0; ip link set eth0 up", root=True)
        self.reconnect(host)
        self.publish(name, host.address)
        return host

    def power_off(self, host: Host) -> None:
        """Unlike after a kill, the host's peers are not told that their connections have ended."""
        self._switch.run(f"ip link delete to-{host.name}", root=True)
        host.close()

    def cut(self, host: Host) -> None:
        """Drop the host's packets in silence."""
        self._switch.run(f"ip link set to-{host.name} nomaster", root=True)

    def reconnect(self, host: Host) -> None:
        self._switch.run(f"ip link set to-{host.name} master lan", root=True)

    def publish(self, name: str, address: str) -> None:
        self._addresses[name] = address
        for host in self.hosts.values():
            lines = ["127.0.0.1 localhost", f"127.0.1.1 {host.name}"]
            lines += [f"{address} {name}.test" for name, address in self._addresses.items()]
            lines += [f"{address} {name}" for name, address in self._addresses.items() if name != host.name]
            (host.folder / "hosts").write_text("\n".join(lines) + "\n")

    def close(self) -> None:
        for host in [*self.hosts.values(), self._switch]:
            host.close()
