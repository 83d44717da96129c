"""The commands that messages name as the next step."""

import shlex


def command_line(*words: object, **options: object) -> str:
    """Return a command that can be copied into a shell, with its words quoted.

    Pass on the options with which the user has chosen a folder, such as `dir` or `data`. Never pass a secret.

    Args:
        words: The command and its arguments.
        options: `all_versions=True` adds `--all-versions`, and `data=folder` adds `--data FOLDER`. An option that is
            None or False is left out.
    """
    arguments = [str(word) for word in words]
    for name, value in options.items():
        flag = f"--{name.replace('_', '-')}"
        if value is True:
            arguments.append(flag)
        elif value is not None and value is not False:
            arguments += [flag, str(value)]
    return shlex.join(arguments)
