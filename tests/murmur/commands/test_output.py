"""How the commands speak on a terminal."""

import io
import subprocess

import pytest
from rich.console import Console

from murmur.commands import output


def test_long_lines_are_wrapped_with_indentation(monkeypatch: pytest.MonkeyPatch):
    for terminal, below in ((True, "\n" + " " * 12), (False, " ")):
        screen = Console(file=io.StringIO(), width=40, force_terminal=terminal)
        monkeypatch.setattr(output, "out", screen)
        output.print_beside("ok    disk  ", "80.5 GB free at /srv/data of this machine")
        lines = "\n".join(line.rstrip() for line in screen.file.getvalue().splitlines())
        assert lines == f"ok    disk  80.5 GB free at /srv/data of{below}this machine"


def test_a_tables_title_is_one_line_however_narrow_the_table(monkeypatch: pytest.MonkeyPatch):
    screen = Console(file=io.StringIO(), width=40)
    monkeypatch.setattr(output, "out", screen)
    output.print_table("20 clients, fedavg, plain", ("n",), [(1,)])
    assert [line.rstrip() for line in screen.file.getvalue().splitlines()] == ["20 clients, fedavg, plain", "n", "1"]


def test_an_id_in_a_table_can_be_copied_in_one_piece_and_a_long_one_is_not_cut(monkeypatch: pytest.MonkeyPatch):
    for id, whole in (("heart-dp-ee147305", True), ("h" * 64, False)):
        screen = Console(file=io.StringIO(), width=60)
        monkeypatch.setattr(output, "out", screen)
        output.print_table("Runs", ("run", "state", "updates", "started"), [(id, *["2026-12-18 21:52"] * 3)])
        parts = [line.split(" ")[0] for line in screen.file.getvalue().splitlines()[2:]]
        assert "".join(parts) == id and (parts[0] == id) == whole


@pytest.mark.parametrize(
    "text",
    [
        "[red]b",
        "a\\[red]b",
        "C:\\[/data]",
        "a\\[1]",
        "\\\\[bold]x",
        "ends in \\",
        "ends in [",
        "[/x]",
        "[none]",
        ":lock:",
    ],
)
def test_text_stays_text_between_markup(text: str):
    with output.out.capture() as got:
        output.out.print(f"[bold]{output.plain(text)}[/]|{output.plain(text)}[dim]|[/]", soft_wrap=True)
    assert got.get() == f"{text}|{text}|\n"


def test_control_characters_are_shown_and_have_no_effect():
    with output.out.capture() as got:
        output.out.print("a\x1b[2Kb\u202ec\x9bd\ne", soft_wrap=True, markup=False)
    assert got.get() == "a\\x1b[2Kb\\u202ec\\x9bd\ne\n"


def test_a_printed_command_can_be_copied_into_a_shell():
    folder = "heart & co/[a] $HOME 'x'"
    with output.out.capture() as got:
        output.out.print(output.shell_command("printf", "%s", folder), soft_wrap=True)
    assert subprocess.run(["sh", "-c", got.get()], capture_output=True, text=True, check=True).stdout == folder
