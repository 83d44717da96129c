"""Secrets that are not settings can come from files, too."""

from pathlib import Path

import pytest

from murmur.client import find_access
from murmur.coordinator.blobs.s3 import S3Blobs


def test_an_api_token_comes_from_a_file_saved_on_windows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "token").write_text("secret\r\n", encoding="utf-8-sig")
    monkeypatch.setenv("MURMUR_URL", "https://coordinator.example")
    monkeypatch.setenv("MURMUR_TOKEN_FILE", str(tmp_path / "token"))
    assert find_access().token == "secret"


def test_the_key_of_a_bucket_comes_from_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "key").write_text("secret\n")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "id")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY", raising=False)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY_FILE", str(tmp_path / "key"))
    blobs = S3Blobs("s3://bucket/prefix", tmp_path / "cache")  # sends no request
    assert blobs._store.config["secret_access_key"] == "secret"
