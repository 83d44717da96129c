"""Imitates Windows or macOS for Murmur's own modules; libraries still see Linux. Needs a process of its own.

python other_systems.py win32|darwin COMMANDS runs each command of a JSON list, and prints [exit code, output] of each.
"""

import builtins
import io
import json
import os
import re
import sys
import traceback
from contextlib import redirect_stderr, redirect_stdout
from types import ModuleType

MODULES = {"win32": ("fcntl", "resource", "pwd", "grp", "termios", "tty", "pty", "uvloop", "httptools"), "darwin": ()}
LINUX = r"sched_[gs]etaffinity|posix_f.*|POSIX_FADV.*|fdatasync|memfd_create|pidfd.*|TCP_(KEEPIDLE|USER_TIMEOUT|CONG.*)"
UNIX = (
    r"fork|register_at_fork|gete?[ug]id|killpg|setsid|p(read|write)v?|sysconf|statvfs|uname|f?chown|fchmod|getloadavg|"
    r"O_(CLOEXEC|DIRECTORY|NOFOLLOW|NONBLOCK)|WNOHANG|SIG(KILL|ALRM|HUP|PIPE|CHLD|USR.)|setitimer|alarm|AF_UNIX"
)
NAMES = {"win32": f"{LINUX}|{UNIX}", "darwin": LINUX}


def imitate(platform: str) -> None:
    real_import, real_stat = builtins.__import__, os.stat

    class Imitation(ModuleType):
        def __getattr__(self, name):
            if re.fullmatch(NAMES[platform], name):
                raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
            return getattr(sys.modules[self.__name__], name)

    def open_file(path, *arguments, **options):
        if platform == "win32" and os.path.isdir(path):
            raise PermissionError(13, "Permission denied", str(path))
        return os.open(path, *arguments, **options)

    def hide(path) -> None:
        if re.match(r"/(proc|sys)\b|/dev/shm$", str(path)):
            raise FileNotFoundError(2, "No such file or directory", str(path))

    def import_module(name, globals=None, locals=None, fromlist=(), level=0):
        if not level and (globals or {}).get("__name__", "").startswith("murmur"):
            if name in MODULES[platform]:
                raise ModuleNotFoundError(f"No module named {name!r}", name=name)
            if name in imitations:
                return real_import(name) and imitations[name]
        return real_import(name, globals, locals, fromlist, level)

    imitations = {name: Imitation(name) for name in ("os", "signal", "socket", "sys")}
    vars(imitations["sys"])["platform"], vars(imitations["os"])["open"] = platform, open_file
    builtins.__import__ = import_module
    os.stat = lambda path, **options: hide(path) or real_stat(path, **options)
    sys.addaudithook(lambda event, arguments: hide(arguments[0]) if event == "open" else None)


def run(command: list[str]) -> tuple[object, str]:
    from murmur.cli import main

    sys.argv, output, code = ["murmur", *command], io.StringIO(), None
    with redirect_stdout(output), redirect_stderr(output):
        try:
            main()
        except SystemExit as error:
            code = error.code or 0
        except Exception:
            traceback.print_exc()
    return code, output.getvalue()


if __name__ == "__main__":
    imitate(sys.argv[1])
    print(json.dumps([run(command) for command in json.loads(sys.argv[2])]))
