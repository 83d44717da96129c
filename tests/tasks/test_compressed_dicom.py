"""With the extra `images`, losslessly compressed DICOM gives the same pictures and scans as uncompressed DICOM."""

import base64
import copy
import zlib
from pathlib import Path
from typing import Any

import gdcm
import numpy as np
import pydicom
import pytest
from pydicom import uid
from pydicom.encaps import encapsulate

from murmur.tasks.dicom.importing import import_export
from murmur.tasks.imaging.image_files import read_image

from .dicom_files import COLUMNS, ROWS, assert_same_scan, save, scan

pytestmark = pytest.mark.slow

SYNTAXES = [
    uid.JPEGLosslessSV1,
    uid.JPEGLSLossless,
    uid.JPEG2000Lossless,
    uid.HTJ2KLossless,
    uid.RLELossless,
    uid.DeflatedExplicitVRLittleEndian,
]
# `block()` encoded by OpenJPH, then by zlib. None of the installed libraries can encode HTJ2K.
HTJ2K_BLOCK = (
    "eNr77/8/kEHTgQEINIBYgQEBUPmM/YyM/wMYOBiYgBzO/0EMPEAWIwMjC4sD4/8YBnaFDiD4n8IgzsDoX5Ca5xXgoRCWWqRgoGdkpmes938CAxfI"
    "FKZiBsb/kw8w6N+7cN7+f+X8+n8/n/vX/7OaZz/xuf+Tn8KV/1ygTOvKf/+eg+VRifMgHH/chU9BsDPCUylsUsdUlSRVMLNI8Hna3BfPgeYCza5B"
    "1ve/BmSb+iXhzh0nvOZsPnSTK117ztqCbZOKz4l6mZzBac/+/8XHf/3srKtbdF79Vw2UqP9Z8xLdAoQtNdgMw0mcJ0EthMDiO0LEZ5IsmM9gW/UX"
    "AlP/EmR921u2kRXE+Jn9WvLo36pfBxjSxSUOGLYZ8CQJMHK0MDgBOVtYDzDoNTEwlm1g4PZZECAjfFDxostWz5Rojy/b/zsI9Aj0LNc845dU4HzB"
    "+RLjAgu1WRmLOtVmrdgWwMHXqTLJQ6lTZRHvl/75DxgYOU4F2P7WdPj+xmEBQ8OLY6wmPQlBe5zvMnYIqTp92X6lvoGR0YWVoflC8z2G/zcBOcSe"
    "xg=="
)


def block() -> Any:
    pixels = np.full((ROWS, COLUMNS), -1000, np.int16)
    pixels[4:12, 8:24] = 300
    return pixels


def save_compressed(folder: Path, original: Any, syntax: uid.UID) -> Path:
    dataset = copy.deepcopy(original)
    if syntax in (uid.JPEG2000Lossless, uid.RLELossless):
        dataset.compress(syntax, generate_instance_uid=False)
    elif syntax == uid.HTJ2KLossless:
        dataset.PixelData = encapsulate([zlib.decompress(base64.b64decode(HTJ2K_BLOCK))])
        dataset.file_meta.TransferSyntaxUID = syntax
    elif syntax.is_deflated:
        dataset.file_meta.TransferSyntaxUID = syntax

    [path] = save(folder, [dataset])
    if syntax in (uid.JPEGLosslessSV1, uid.JPEGLSLossless):
        compress_with_gdcm(path, syntax)
    assert pydicom.dcmread(path).file_meta.TransferSyntaxUID == syntax
    return path


def compress_with_gdcm(path: Path, syntax: str) -> None:
    reader = gdcm.ImageReader()
    reader.SetFileName(str(path))
    assert reader.Read()

    change = gdcm.ImageChangeTransferSyntax()
    change.SetTransferSyntax(gdcm.TransferSyntax(gdcm.TransferSyntax.GetTSType(str(syntax))))
    change.SetInput(reader.GetImage())
    assert change.Change()

    writer = gdcm.ImageWriter()
    writer.SetFileName(str(path))
    writer.SetFile(reader.GetFile())
    writer.SetImage(change.GetOutput())
    assert writer.Write()


@pytest.mark.matrix(at_most=4)
@pytest.mark.parametrize("syntax", SYNTAXES, ids=lambda syntax: syntax.keyword)
def test_compression_changes_neither_pictures_nor_scans(tmp_path: Path, syntax: uid.UID):
    slices = scan()
    if syntax == uid.HTJ2KLossless:
        for dataset in slices:
            dataset.PixelData = block().tobytes()
    compressed = [save_compressed(tmp_path / "export", dataset, syntax) for dataset in slices]
    [plain] = save(tmp_path / "export" / "copy", slices[:1])
    np.testing.assert_array_equal(read_image(compressed[0]), read_image(plain))

    (tmp_path / "labels.csv").write_text("PatientID,label\nP1,a")
    [case] = import_export(tmp_path / "export", tmp_path / "labels.csv", tmp_path / "out").cases
    assert_same_scan(tmp_path / "out" / case.file, slices)
