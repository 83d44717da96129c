"""Follows a tutorial as its reader does, and compares each output that it shows."""

import json
import re
import shlex
import socket
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack, chdir
from itertools import takewhile
from pathlib import Path

from ..forked import running
from ..waiting import wait_until
from .examples import ROOT, Example, examples
from .outputs import matches
from .processes import screen, succeeds

TUTORIALS = ROOT / "docs" / "tutorials"
FILE_NAME = re.compile(r"# (\w+\.(?:py|toml))\n")
SITES = re.compile(r"^\| Site \| Options of `invite` \| Options of `enroll` \|\n.*\n((?:\|.*\n)+)", re.MULTILINE)


def blocks(page: Path) -> list[Example]:
    """The blocks of a page that a reader types, saves or compares, in their order. A table of sites is a block too."""
    found = [block for language in ("sh", "python", "toml", "text") for block in examples(language, page)]
    text = page.read_text()
    for table in SITES.finditer(text):
        found.append(Example(page, text[: table.start()].count("\n") + 1, "sh", _connecting(table[1])))
    return sorted(found, key=lambda block: block.line)


def follow(tutorial: str, tolerance: float = 0) -> None:
    """Do what each block says. A text block is the output of the block before it; see `matches` for the tolerance."""
    follow_blocks(blocks(TUTORIALS / f"{tutorial}.md"), tolerance)


def follow_blocks(steps: Iterable[Example], tolerance: float) -> None:
    """Do what each of these blocks says, and compare the outputs."""
    with ExitStack() as terminals:
        reader = Reader(terminals)
        printed = ""
        for block in steps:
            if block.language == "text":
                assert matches(block.text, printed, tolerance), f"{block} differs from this output:\n{printed}"
            else:
                printed = reader.do(block)


class Reader:
    """Has the commands that keep and the invitations."""

    def __init__(self, terminals: ExitStack) -> None:
        self._terminals = terminals
        self._invitations: dict[str, str] = {}

    def do(self, block: Example) -> str:
        """Save a block that names its file, or else run it, and return its output."""
        if file := FILE_NAME.match(block.text):
            Path(file[1]).write_text(block.text)
            return ""
        assert block.language == "sh", f"{block}: begin the block with a comment that names its file"
        lines = block.text.replace("\\\n", " ").splitlines()
        return "".join(self._enter(_expand(shlex.split(line, comments=True))) for line in lines)

    def _enter(self, line: list[str]) -> str:
        match line:
            case ["murmur", *command]:
                return self._murmur(command)
            case ["cd", folder]:
                self._terminals.enter_context(chdir(folder))
                return ""
            case ["python", *arguments]:
                return _output_of([sys.executable, *arguments])
            case _:
                assert line[0] in {"cp", "sed"}, f"the test can't run {line}"
                return _output_of(line)

    def _murmur(self, command: list[str]) -> str:
        match command:
            case ["coordinator", "serve"]:
                log = Path("coordinator.log")
                self._terminals.enter_context(running(*command, log=log))
                wait_until(Path("murmur-data/operator.json").exists, 30, "the coordinator", log=log)
                wait_until(lambda: "--tls-key" in log.read_text(), 30, "the coordinator's first lines", log=log)
                return log.read_text()
            case ["client", "join", "--dir", name]:
                self._terminals.enter_context(running(*command, log=Path(f"{name}.log")))
                return ""
            case ["coordinator", "invite", name, *_]:
                printed = screen(command)
                self._invitations[name] = re.findall(r"'(murmur://.+?)'", printed)[0]
                return printed
            case ["client", "enroll", "murmur://…", "--name", name, *rest]:
                return screen(["client", "enroll", self._invitations[name], "--name", name, *rest])
            case ["study", "status", _]:
                wait_until(lambda: _ready_sites(command) == len(self._invitations), 60, "the sites", every_s=0.5)
                return screen(command)
            case ["study", "try", *_]:
                return screen(command, terminal=True)
            case ["up", *arguments]:  # needs a process of its own
                options = ["--exit", "--port", str(_free_port())]
                return _output_of([sys.executable, "-m", "murmur", "up", *options, *arguments])
            case _:
                return screen(command)


def _connecting(rows: str) -> str:
    """The commands with which the federation tutorial connects the site va, for each site in the rows of a table."""
    steps = [
        command
        for block in examples("sh", TUTORIALS / "federation.md")
        for command in block.commands()
        if "va" in command
    ]
    lines: list[str] = []
    for step in steps:
        without_task = takewhile(lambda word: word != "--task", step)
        template = shlex.join(without_task)
        for row in rows.splitlines():
            site, invite, enroll = re.findall(r"`(.+?)`", row)
            options = {"invite": invite, "enroll": enroll}.get(step[2], "")
            lines.append(re.sub(r"\bva\b", site, template) + f" {options}")
    return "\n".join(lines)


def _output_of(program: list[str]) -> str:
    done = subprocess.run(program, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert not re.search("leaked|Exception ignored|Traceback", done.stdout), done.stdout  # a page's … would hide them
    return done.stdout


def _expand(words: list[str]) -> list[str]:
    """Replace patterns such as sites/*.toml by their files, as a shell does."""
    expanded: list[str] = []
    for word in words:
        expanded += sorted(map(str, Path().glob(word))) if "/*" in word else [word]
    return expanded


def _ready_sites(status: list[str]) -> int:
    return sum(site["ready"] for site in json.loads(succeeds([*status, "--json"]))["sites"])


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return server.getsockname()[1]
