"""What `murmur coordinator backup`, `restore` and `pair` tell an admin to do next."""

from pathlib import Path

from murmur.commands.output import out, plain
from murmur.coordinator.admin_commands import admin_command
from murmur.coordinator.core.garbage import UNRECORDED_DAYS
from murmur.coordinator.data_folder import lock_data_folder
from murmur.coordinator.pairing import force_pair, why_no_pair
from murmur.coordinator.settings import FILE, Settings
from murmur.coordinator.upgrade import back_up_before_migration


def restore_command(settings: Settings, backup: Path, *, incomplete: bool) -> str:
    """Return the command that restores a backup, with capitals for the new places that the admin must choose."""
    new_places: dict[str, object] = {"data": Path("NEW_FOLDER")}
    if settings.database:
        new_places["database"] = "EMPTY_DATABASE_URL"
    if settings.blobs:  # a copy that shared the store would delete the files of the original
        new_places["blobs"] = "EMPTY_MODEL_STORE"
    options = ["--incomplete"] if incomplete else []
    return admin_command(settings.model_copy(update=new_places), "restore", backup, *options)


def show_how_to_start(settings: Settings) -> None:
    """Print the command that starts a restored coordinator."""
    settings_file = settings.data / FILE
    config = settings_file if settings_file.exists() else None
    if config:
        out.print(f"check the settings in {plain(config)}: a backup lacks passwords and keys", soft_wrap=True)

    command = admin_command(settings, "serve", config=config)
    if why_no_pair(settings):  # a backup from before the ids, in a store that has one or whose files differ much
        out.print(
            "the backup has no id, so `pair` must give it this model store; no other federation may use the store",
            soft_wrap=True,
        )
        command = f"{admin_command(settings, 'pair', config=config)} && {command}"
    out.print(f"restored: continue with `{plain(command)}`", soft_wrap=True)


def pair_and_report(settings: Settings) -> None:
    """Pair the database and the model store of the settings, and print what follows for their files."""
    with lock_data_folder(settings.data):
        back_up_before_migration(settings)
        differences = force_pair(settings)

    out.print("the database and the model store belong together now: start the coordinator as usual", soft_wrap=True)
    if differences.missing_files:
        remedy = "Copy them back, or delete their runs; until then, backups need --incomplete"
        out.print(f"Model files that the store lacks: {differences.missing_files}. {remedy}.", soft_wrap=True)
    if differences.unrecorded_files:
        remedy = f"They are deleted after {UNRECORDED_DAYS} days, so copy those that you need"
        out.print(
            f"Files that the database has no record of: {differences.unrecorded_files}. {remedy}.", soft_wrap=True
        )
