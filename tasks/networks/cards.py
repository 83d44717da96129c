"""The section of a model card that shows how to use an export without Murmur."""


def usage_section(introduction: str, code: str) -> str:
    """Return Markdown with the code, which expects the export's path in `folder` and defines `predict`."""
    promise = "With `folder` set to this folder's path, `predict` below gives the results of `murmur predict`."
    return f"## Use\n\n{introduction}\n\n{promise}\n\n```python\n{code}```\n"
