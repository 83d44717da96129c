"""`murmur bundle`: one file that installs Murmur, a task and its base model on a machine without internet."""

import shutil
import subprocess
import sys
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import typer

from murmur.commands.output import err, exit_on_error, out, plain, shell_command
from murmur.protocol.errors import OperatorError
from murmur.protocol.system.files import file_sha256
from murmur.protocol.system.platforms import needs_linux, other_system
from murmur.protocol.system.task_files import copy_readable, required_modules, task_files

# The optional dependencies that each kind of bundle includes, if they are installed here.
EXTRAS = {"client": ("tables", "dp", "postgres"), "coordinator": ("postgres", "s3")}
# The files to download from a model hub: no Python and no pickles.
MODEL_FILE_PATTERNS = ["*.json", "*.txt", "*.model", "*.jinja", "*.safetensors"]


def bundle(
    to: Annotated[Path, typer.Option("--out", help="file to create, for example murmur-client.tar")],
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
        size_bytes = pack(to, for_, task or [], model or [], packages=package or [], images=image or [])

    out.print(f"[bold]{plain(to)}[/] has {size_bytes / 1e6:,.0f} MB, SHA-256 {file_sha256(to)}", soft_wrap=True)
    out.print("On the other machine, this installs it:")
    folder_argument = " FOLDER_OF_THE_INVITATION" if image and for_ == "client" else ""
    out.print(f"{shell_command('tar', 'xf', to.name)} && sh murmur-{for_}/install.sh{folder_argument}", soft_wrap=True)


def pack(
    to: Path,
    kind: str,
    tasks: Sequence[Path],
    models: Sequence[str],
    *,
    packages: Sequence[str] = (),
    images: Sequence[str] = (),
) -> int:
    """Write a bundle as a tar file, and return its size in bytes.

    A bundle has wheels or container images, the tasks and models, a software bill of materials, install.sh and
    checksums.

    Args:
        to: The file to create.
        kind: "client" or "coordinator".
        tasks: Files or folders with the code of tasks.
        models: Base models. A name that is not a path here is downloaded from Hugging Face.
        packages: Installed packages to include in addition to Murmur's dependencies.
        images: Container images to pack instead of wheels.

    Raises:
        OperatorError: The file exists, or a part of the bundle is missing.
    """
    from murmur.commands.bundle.package_list import image_component, package_list, wheel_component
    from murmur.commands.bundle.script import install_script

    if to.exists():
        raise OperatorError(f"{to} already exists: delete it, or choose another name")
    if not to.parent.is_dir():
        raise OperatorError(f"there is no folder {to.parent}")

    task_file_by_bundle_path = task_files(tasks)
    local_models = task_files(Path(name) for name in models if Path(name).exists())

    # The work folder is next to `to`, so that a rename makes the complete archive appear at once.
    with TemporaryDirectory(dir=to.absolute().parent, prefix="murmur-bundle-") as work_folder:
        folder = Path(work_folder, f"murmur-{kind}")
        partial_archive = Path(work_folder, "partial.tar")

        if task_file_by_bundle_path:
            copy_readable(task_file_by_bundle_path, folder / "tasks")
        if local_models:
            copy_readable(local_models, folder / "models")
        for name in dict.fromkeys(models):
            if not Path(name).exists():
                _download_model(name, folder / "models" / "hub")

        if images:
            _save_images(images, folder / "images")
            components = [image_component(name, folder / "images" / f"{n}.tar") for n, name in enumerate(images)]
        else:
            wheels = _make_wheels(kind, packages, required_modules(task_file_by_bundle_path), folder / "wheels")
            components = [wheel_component(wheel) for wheel in wheels]

        (folder / "sbom.cdx.json").write_text(package_list(folder.name, components), encoding="utf-8")
        (folder / "install.sh").write_text(install_script(kind, images), encoding="utf-8")
        _write_checksums(folder)

        with tarfile.open(partial_archive, "w") as tar:
            tar.add(folder, folder.name)
        partial_archive.rename(to)
    return to.stat().st_size


def _write_checksums(folder: Path) -> None:
    """Write SHA256SUMS for all files in the folder. install.sh checks it before it installs anything."""
    files = sorted(path for path in folder.rglob("*") if path.is_file())
    lines = (f"{file_sha256(path)}  {path.relative_to(folder).as_posix()}\n" for path in files)
    (folder / "SHA256SUMS").write_text("".join(lines), encoding="utf-8", errors="surrogateescape")


def _make_wheels(kind: str, packages: Sequence[str], modules: Mapping[str, Path], folder: Path) -> list[Path]:
    """Write wheels of Murmur, pip, `packages` and their dependencies as installed here, and return their paths.

    Args:
        kind: "client" or "coordinator", which selects Murmur's extras.
        packages: Further installed packages.
        modules: The modules that the tasks import but do not include, each with a file that imports it.
        folder: The folder to create for the wheels.

    Raises:
        OperatorError: This is not Linux, or neither the wheels nor the standard library have one of the modules.
    """
    from importlib.metadata import packages_distributions

    from murmur.commands.bundle.installed_wheels import installed_extras, make_wheel, with_dependencies

    if system := other_system():  # None on Linux
        raise needs_linux("a bundle without --image", system)

    extras = installed_extras("murmur-fl", EXTRAS[kind])
    if missing_extras := ",".join(extra for extra in EXTRAS[kind] if extra not in extras):
        warning = f"Left out, because they are not installed here: the extras {missing_extras}"
        err.print(plain(warning), style="yellow")
    distributions = with_dependencies(f"murmur-fl[{','.join(extras)}]", "pip", *packages)

    packages_by_module = packages_distributions() if modules else {}
    for module, file in sorted(modules.items()):
        providers = packages_by_module.get(module, ["NAME"])  # NAME is a placeholder for the message
        if module in sys.stdlib_module_names:
            continue
        if not any(distribution.name in providers for distribution in distributions):
            remedy = "add" if module in packages_by_module else "add its file with --task, or install it and add"
            raise OperatorError(
                f"{file} imports {module}, which the bundle would lack: {remedy} --package {providers[0]}"
            )

    folder.mkdir(parents=True)
    return [make_wheel(distribution, folder) for distribution in distributions]


def _save_images(images: Sequence[str], folder: Path) -> None:
    """Save the images as 0.tar, 1.tar … in a new folder, each from the first container engine that has it."""
    engines = [engine for engine in ("podman", "docker") if shutil.which(engine)]
    if not engines:
        raise OperatorError("--image needs Docker or Podman")

    folder.mkdir(parents=True)
    for number, image in enumerate(images):
        has_tag = ":" in image.rpartition("/")[2]
        tagged = image if has_tag else f"{image}:latest"  # otherwise Docker saves every tag
        reasons: list[str] = []
        for engine in engines:
            command = [engine, "save", "--output", str(folder / f"{number}.tar"), "--", tagged]
            process = subprocess.run(command, capture_output=True, text=True)
            if process.returncode == 0:
                break
            last_error_line = process.stderr.strip().rpartition("\n")[2]
            reasons.append(f"{engine}: {last_error_line}")
        else:
            raise OperatorError(f"cannot save the image {image}; build or pull it first ({'; '.join(reasons)})")


def _download_model(name: str, cache: Path) -> None:
    """Download a model from Hugging Face into `cache`, in the layout of its cache, so that tasks can load it by name.

    `name` was not found as a folder, so the errors allow for a mistyped path.
    """
    try:
        from huggingface_hub import snapshot_download
        from huggingface_hub.errors import HfHubHTTPError, HFValidationError
    except ImportError:
        raise OperatorError(
            f"there is no folder {name}; for models on Hugging Face: pip install huggingface_hub"
        ) from None

    try:
        snapshot = Path(snapshot_download(name, allow_patterns=MODEL_FILE_PATTERNS))
    except HFValidationError:
        raise OperatorError(f"there is no folder {name}") from None
    except (HfHubHTTPError, OSError) as error:
        raise OperatorError(f"cannot download the model {name}: {str(error).splitlines()[0]}") from None
    if not any(snapshot.rglob("*.safetensors")):
        raise OperatorError(f"{name} has no safetensors weights: convert them, and name their folder with --model")

    # The cache has models--OWNER--NAME/snapshots/COMMIT, and refs/main names the commit.
    files = {file.relative_to(snapshot): file for pattern in MODEL_FILE_PATTERNS for file in snapshot.rglob(pattern)}
    model_folder = cache / snapshot.parents[1].name
    copy_readable(files, model_folder / "snapshots" / snapshot.name)
    (model_folder / "refs").mkdir()
    (model_folder / "refs" / "main").write_text(snapshot.name)
