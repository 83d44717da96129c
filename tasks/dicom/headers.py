"""What an import needs from the header of a DICOM file, and whether the file is an image of a patient."""

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import pydicom
from pydicom import uid

from ..imaging.scan_files import reading
from ..reading.problems import Unusable

KEYS = ("SeriesInstanceUID", "StudyInstanceUID", "AccessionNumber", "PatientID")  # from the most specific to the least
SLICE_MODALITIES = ("CT", "MR", "PT")  # their series are stacks of slices
EXPORT_AGAIN = "export it again"

_OTHER_OBJECTS = ("DOC", "KO", "PR", "REG", "RTDOSE", "RTPLAN", "RTSTRUCT", "SEG", "SR")  # some of these have pixels
_LOCALIZER = re.compile(r"locali[sz]er|scout|topogram|surview", re.IGNORECASE)
_OLD_FILE_STARTS = (b"\x02\x00", b"\x08\x00")  # a file without the signature begins with a tag of group 2 or 8


@dataclass(frozen=True, kw_only=True, slots=True)
class Plane:
    """Where a slice is, in DICOM's coordinates: millimeters towards the patient's left, back and head.

    Attributes:
        position: The center of the first pixel.
        orientation: The direction of a row, followed by that of a column.
        spacing: The distance between rows, followed by that between columns.
    """

    position: tuple[float, ...]
    orientation: tuple[float, ...]
    spacing: tuple[float, ...]


@dataclass(frozen=True, kw_only=True, slots=True)
class Header:
    """The facts about one file. The headers of two copies of an image are equal, whatever their compression.

    Attributes:
        identifiers: The value of each of KEYS, or "".
        shape: The numbers of rows and columns. They are 0 if the file has no image.
        planes: The place of each frame, or nothing if the file doesn't state all of them.
        is_capture: Whether it is a secondary capture: a screenshot, a scanned page or a converted picture.
        is_cut_short: Whether it should have an image, but ends before it.
    """

    path: Path = field(compare=False)
    transfer_syntax: str = field(compare=False)
    has_signature: bool = field(compare=False)
    identifiers: dict[str, str] = field(hash=False)
    instance_uid: str
    instance_number: float | None
    patient_name: str
    birth_date: str
    sex: str
    modality: str
    description: str
    image_type: str
    color_model: str
    echo: str
    shape: tuple[int, int]
    frames: int
    planes: tuple[Plane, ...]
    thickness_mm: float | None
    is_capture: bool
    is_cut_short: bool

    @property
    def reason_to_skip(self) -> str:
        """Why this file can't be a case, or "" if it can."""
        if self.is_cut_short:  # it stays in its series, which would otherwise look complete
            return ""
        if self.modality in _OTHER_OBJECTS or not all(self.shape):
            return "DICOM without a patient's image, such as a report or DICOMDIR"
        if self.modality not in SLICE_MODALITIES:
            return ""
        if _LOCALIZER.search(f"{self.image_type} {self.description}"):
            return "a localizer"
        if self.is_capture and not self.planes:
            return "a screenshot, such as a dose report"
        return ""


def read_header(path: Path) -> Header | None:
    """Read a file's header without its pixels. Return None if it is not DICOM, and raise Unusable if it is damaged."""
    with reading(f"check its permissions, or {EXPORT_AGAIN}"):
        if path.exists() and not path.is_file():
            return None
        with path.open("rb") as stream:
            start = stream.read(132)
            if not start:
                raise Unusable("a file is empty", EXPORT_AGAIN)
            has_signature = start[128:] == b"DICM"
            if not has_signature and not start.startswith(_OLD_FILE_STARTS):
                return None
            stream.seek(0)
            dataset: Any = pydicom.dcmread(stream, stop_before_pixels=True, force=True)

        if not has_signature and "SOPClassUID" not in dataset:
            return None
        return _make_header(path, dataset, has_signature)


def read_dataset(path: Path) -> Any:
    """Read a whole DICOM file, also an old one without a signature and a transfer syntax."""
    dataset: Any = pydicom.dcmread(path, force=True)
    if "TransferSyntaxUID" not in dataset.file_meta:
        is_implicit, _ = dataset.original_encoding
        dataset.file_meta.TransferSyntaxUID = uid.ImplicitVRLittleEndian if is_implicit else uid.ExplicitVRLittleEndian
    return dataset


def _make_header(path: Path, dataset: Any, has_signature: bool) -> Header:
    def text(keyword: str) -> str:
        return str(dataset.get(keyword) or "").strip()

    object_class = uid.UID(text("SOPClassUID") or dataset.file_meta.get("MediaStorageSOPClassUID", "")).name
    shape = (dataset.get("Rows") or 0, dataset.get("Columns") or 0)
    frames = int(dataset.get("NumberOfFrames") or 1)
    planes = _read_planes(dataset)
    return Header(
        path=path,
        transfer_syntax=dataset.file_meta.get("TransferSyntaxUID", ""),
        has_signature=has_signature,
        identifiers={key: text(key) for key in KEYS},
        instance_uid=text("SOPInstanceUID"),
        instance_number=next(iter(_numbers(dataset, "InstanceNumber")), None),
        patient_name=text("PatientName"),
        birth_date=text("PatientBirthDate"),
        sex=text("PatientSex"),
        modality=text("Modality"),
        description=text("SeriesDescription") or text("ViewPosition") or text("ProtocolName"),
        image_type=text("ImageType").upper(),
        color_model=text("PhotometricInterpretation"),
        echo=text("EchoNumbers"),
        shape=shape,
        frames=frames,
        planes=planes if len(planes) == frames else (),
        thickness_mm=next(iter(_numbers(dataset, "SliceThickness")), None),
        is_capture="Secondary Capture" in object_class,
        is_cut_short=not all(shape) and (not object_class or "Image Storage" in object_class),
    )


def _read_planes(dataset: Any) -> tuple[Plane, ...]:
    """Return the planes that a file states. Enhanced files have them in groups, for each frame or for all frames."""
    shared_groups = list(dataset.get("SharedFunctionalGroupsSequence") or ())

    def numbers(frame: Any, sequence: str, keyword: str) -> tuple[float, ...]:
        items = [item for groups in (frame, *shared_groups) for item in groups.get(sequence) or ()]
        return _numbers(items[0] if items else dataset, keyword)

    planes: list[Plane] = []
    for frame in dataset.get("PerFrameFunctionalGroupsSequence") or [dataset]:
        position = numbers(frame, "PlanePositionSequence", "ImagePositionPatient")
        orientation = numbers(frame, "PlaneOrientationSequence", "ImageOrientationPatient")
        spacing = numbers(frame, "PixelMeasuresSequence", "PixelSpacing")
        if (len(position), len(orientation), len(spacing)) == (3, 6, 2) and min(spacing) > 0:
            planes.append(Plane(position=position, orientation=orientation, spacing=spacing))
    return tuple(planes)


def _numbers(dataset: Any, keyword: str) -> tuple[float, ...]:
    """Return the numbers of a tag, or none if it is missing or malformed."""
    try:
        values = np.array(dataset.get(keyword), float).ravel()
    except ValueError:
        return ()
    return tuple(values.tolist()) if np.isfinite(values).all() else ()
