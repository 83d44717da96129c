"""`murmur bundle`: one file that installs Murmur, a task and its base model on a machine without internet."""

from __future__ import annotations

import hashlib
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from murmur.output import err, exit_on_error, out, plain, shell_command
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.platforms import needs_linux, other_system
from murmur.protocol.system.task_files import copy_readable, required_modules, task_files

EXTRAS = {"client": ("tables", "dp", "postgres"), "coordinator": ("postgres", "s3")}
WEIGHTS = ["*.json", "*.txt", "*.model", "*.jinja", "*.safetensors"]  # of a model hub: no Python and no pickles


def bundle(
    to: Annotated[Path, typer.Option(help="file to create, for example murmur-client.tar")],
    for_: Annotated[str, typer.Option("--for", help="client or coordinator")] = "client",
    task: Annotated[list[Path] | None, typer.Option(help="file or folder of a task, repeatable")] = None,
    model: Annotated[
        list[str] | None, typer.Option(help="base model: a folder, or a name on Hugging Face; repeatable")
    ] = None,
    package: Annotated[
        list[str] | None, typer.Option(help="installed package that the task needs, such as transformers; repeatable")
    ] = None,
    image: Annotated[
        list[str] | None, typer.Option(help="container image to pack instead of wheels, repeatable")
    ] = None,
) -> None:
    """Pack Murmur as installed here, or its image, with tasks and base models, for a machine without internet."""
    if for_ not in EXTRAS:
        raise typer.BadParameter("client or coordinator", param_hint="--for")
    if image and package:
        raise typer.BadParameter("build packages into the image, with --build-arg PACKAGES=…", param_hint="--package")
    with exit_on_error(), err.status("packing"):
        size = pack(to, for_, task or [], model or [], packages=package or [], images=image or [])
    out.print(f"[bold]{plain(to)}[/] has {size / 1e6:,.0f} MB, SHA-256 {_sha256(to)}", soft_wrap=True)
    out.print("On the other machine, this installs it:")
    folder = " FOLDER_OF_THE_INVITATION" if image and for_ == "client" else ""
    out.print(f"{shell_command('tar', 'xf', to.name)} && sh murmur-{for_}/install.sh{folder}", soft_wrap=True)


def pack(
    to: Path,
    kind: str,
    tasks: Sequence[Path],
    models: Sequence[str],
    *,
    packages: Sequence[str] = (),
    images: Sequence[str] = (),
) -> int:
    """Write the bundle; returns its size in bytes. Raises OperatorError if it exists, or a part is missing."""
    from murmur.commands.bundle_script import install_script
    from murmur.package_list import image_component, package_list, wheel_component

    if to.exists():
        raise OperatorError(f"{to} already exists: delete it, or choose another name")
    if not to.parent.is_dir():
        raise OperatorError(f"there is no folder {to.parent}")
    parts = {"tasks": task_files(tasks), "models": task_files(Path(name) for name in models if Path(name).exists())}
    with TemporaryDirectory(dir=to.absolute().parent, prefix="murmur-bundle-") as place:
        folder = Path(place, f"murmur-{kind}")
        partial = Path(place, "partial.tar")
        for name, files in parts.items():
            if files:
                copy_readable(files, folder / name)
        for name in dict.fromkeys(models):
            if not Path(name).exists():
                _download_model(name, folder / "models" / "hub")
        if images:
            _save_images(images, folder / "images")
            components = [image_component(name, folder / "images" / f"{n}.tar") for n, name in enumerate(images)]
        else:
            wheels = _make_wheels(kind, packages, required_modules(parts["tasks"]), folder / "wheels")
            components = [*map(wheel_component, wheels)]
        (folder / "sbom.cdx.json").write_text(package_list(folder.name, components), encoding="utf-8")
        (folder / "install.sh").write_text(install_script(kind, images), encoding="utf-8")
        packed = sorted(path for path in folder.rglob("*") if path.is_file())
        sums = (f"{_sha256(path)}  {path.relative_to(folder).as_posix()}\n" for path in packed)
        (folder / "SHA256SUMS").write_text("".join(sums), encoding="utf-8", errors="surrogateescape")
        with tarfile.open(partial, "w") as tar:
            tar.add(folder, folder.name)
        partial.rename(to)
    return to.stat().st_size


def _make_wheels(kind: str, packages: Sequence[str], modules: Mapping[str, Path], folder: Path) -> list[Path]:
    """modules: those that the tasks import, each with such a file."""
    from importlib.metadata import packages_distributions

    from murmur.installed_wheels import installed_extras, make_wheel, required

    if system := other_system():
        raise needs_linux("a bundle without --image", system)
    extras = installed_extras("murmur-fl", EXTRAS[kind])
    if missing := ",".join(extra for extra in EXTRAS[kind] if extra not in extras):
        err.print(plain(f"Left out, because they are not installed here: the extras {missing}"), style="yellow")
    distributions = required(f"murmur-fl[{','.join(extras)}]", "pip", *packages)
    providers = packages_distributions() if modules else {}
    for module, file in sorted(modules.items()):
        names = providers.get(module, ["NAME"])
        if module not in sys.stdlib_module_names and not any(one.name in names for one in distributions):
            remedy = "add" if module in providers else "add its file with --task, or install it and add"
            raise OperatorError(f"{file} imports {module}, which the bundle would lack: {remedy} --package {names[0]}")
    folder.mkdir(parents=True)
    return [make_wheel(one, folder) for one in distributions]


def _save_images(images: Sequence[str], folder: Path) -> None:
    """Save each image from the first engine that has it."""
    engines = [engine for engine in ("podman", "docker") if shutil.which(engine)]
    if not engines:
        raise OperatorError("--image needs Docker or Podman")
    folder.mkdir(parents=True)
    for number, image in enumerate(images):
        tagged = image if ":" in image.rpartition("/")[2] else f"{image}:latest"  # or Docker saves every tag
        reasons: list[str] = []
        for engine in engines:
            command = [engine, "save", "--output", str(folder / f"{number}.tar"), "--", tagged]
            done = subprocess.run(command, capture_output=True, text=True)
            if not done.returncode:
                break
            reasons.append(f"{engine}: " + done.stderr.strip().rpartition("\n")[2])
        else:
            raise OperatorError(f"cannot save the image {image}; build or pull it first ({'; '.join(reasons)})")


def _download_model(name: str, cache: Path) -> None:
    """Write a model of Hugging Face in the layout of its cache, so that tasks can load it by name."""
    try:
        from huggingface_hub import snapshot_download
        from huggingface_hub.errors import HfHubHTTPError, HFValidationError
    except ImportError:
        raise OperatorError(
            f"there is no folder {name}; for models on Hugging Face: pip install huggingface_hub"
        ) from None
    try:
        snapshot = Path(snapshot_download(name, allow_patterns=WEIGHTS))
    except HFValidationError:
        raise OperatorError(f"there is no folder {name}") from None
    except (HfHubHTTPError, OSError) as error:
        raise OperatorError(f"cannot download the model {name}: {str(error).splitlines()[0]}") from None
    if not any(snapshot.rglob("*.safetensors")):
        raise OperatorError(f"{name} has no safetensors weights: convert them, and name their folder with --model")
    files = {file.relative_to(snapshot): file for pattern in WEIGHTS for file in snapshot.rglob(pattern)}
    model = cache / snapshot.parents[1].name
    copy_readable(files, model / "snapshots" / snapshot.name)
    (model / "refs").mkdir()
    (model / "refs" / "main").write_text(snapshot.name)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
