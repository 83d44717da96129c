"""A mark for tests that need a real sandbox. They run as an ordinary user, and need the fixture `tmp_path`."""

import shutil
import subprocess

import pytest

_TRIAL = ("bwrap", "--unshare-all", "--ro-bind", "/", "/", "--proc", "/proc", "true")
HAS_SANDBOX = shutil.which("bwrap") is not None and subprocess.run(_TRIAL, capture_output=True).returncode == 0

needs_bubblewrap = pytest.mark.skipif(
    not HAS_SANDBOX, reason="bubblewrap is not installed, or may not create namespaces"
)
