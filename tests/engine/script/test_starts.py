"""What a start of a script gets from its site, and what it checks."""

import re
from functools import reduce
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from murmur.engine.script.inside import patches
from murmur.engine.script.inside.patches import Patch, missing_member
from murmur.engine.script.inside.torchrun import VARIABLES
from murmur.protocol.errors import OperatorError
from tests.script_sites import HEAD, SMALL_LOOP, ScriptSite

ROOT = Path(__file__).parents[3]


def kill_script(site: ScriptSite) -> None:
    script = psutil.Process(site.notes("pid")[-1]["pid"])
    script.kill()
    script.wait(60)


@pytest.mark.release
def test_a_script_has_torchruns_variables_and_its_own_timeout(tmp_path: Path):
    source = """
from datetime import timedelta
dist.init_process_group("gloo", timeout=timedelta(hours=5))
limit = dist.group.WORLD._get_backend(torch.device("cpu")).options._timeout
note(hours=limit.total_seconds() / 3600, variables=[*os.environ], is_launched=dist.is_torchelastic_launched())
"""
    with ScriptSite(tmp_path, source + SMALL_LOOP, processes=2) as site:
        site.create()
    for note in site.notes("hours"):
        assert note["hours"] == pytest.approx(5, abs=0.01)  # gloo subtracts the time that it took to connect
        assert note["is_launched"]
        assert set(VARIABLES) <= set(note["variables"])


@pytest.mark.slow
def test_a_restarted_script_does_not_train_with_edited_code_under_the_old_hash(tmp_path: Path):
    source = "note(pid=os.getpid())" + SMALL_LOOP
    with ScriptSite(tmp_path, source) as site:
        first_code = site.train().code
        site.file.write_text(HEAD + source.replace("torch.ones(4, 1)", "torch.ones(6, 1)"))
        kill_script(site)
        with pytest.raises(OperatorError, match="code was edited"):
            site.train()
        result = site.train()

    assert result.code != first_code
    assert result.examples == 6


def test_the_table_has_every_patch():
    sources = {path.name: path.read_text() for path in (ROOT / "engine/script").rglob("*.py")}
    assert [name for name, source in sources.items() if "replacing(" in source] == ["patches.py"]
    used = set(re.findall(r"Patch\.([A-Z_]+)", "".join(sources.values())))
    assert used == {patch.name for patch in Patch} - {"FIT"}


def test_a_function_that_a_library_lacks_is_named_with_the_tested_release():
    with pytest.raises(OperatorError, match=r"torch [\d.]+\S* has no torch.autograd.backward, .* install torch 2.16"):
        Patch.BACKWARD.replaced_by(print, SimpleNamespace())


def test_a_missing_member_is_found_at_any_depth():
    trainer = reduce(lambda inner, name: SimpleNamespace(**{name: inner}), ["epoch_progress", "fit_loop"], None)
    assert missing_member(trainer, patches.LIGHTNING_MEMBERS).startswith("fit_loop.epoch_loop.automatic_optimization")
