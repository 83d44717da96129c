"""Files that are only made when someone reads them, and their ZIP archive."""

import io
import zipfile
from collections.abc import Callable, Iterator, Mapping


class LazyFiles(Mapping[str, bytes]):
    """The contents of files by name. A slow file is given as a function, so that pages can list it at no cost."""

    def __init__(self, files: Mapping[str, bytes | Callable[[], bytes]]) -> None:
        self._files = dict(files)

    def __getitem__(self, name: str) -> bytes:
        content = self._files[name]
        if not isinstance(content, bytes):
            content = self._files[name] = content()
        return content

    def __iter__(self) -> Iterator[str]:
        return iter(self._files)

    def __len__(self) -> int:
        return len(self._files)

    def without_prefix(self, prefix: str) -> LazyFiles:
        """Return the same files with this prefix removed from their names."""
        return LazyFiles({name.removeprefix(prefix): content for name, content in self._files.items()})


def zip_files(files: Mapping[str, bytes]) -> bytes:
    """Return a ZIP archive without the current time in it, so that the same files give the same bytes."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, content in sorted(files.items()):
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
    return buffer.getvalue()
