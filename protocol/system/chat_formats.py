"""The JSON that chat tools expect at their webhooks. Text from sites stays text in it, and mentions no one."""

import json
import re
from typing import Any

# Teams drops a message above about 28 KB, and a workflow does so after it has answered 202.
MAX_CARD_BYTES = 20_000
MAX_CARD_LINE = 1_000  # characters

_BRACKETS = str.maketrans("<>", "‹›")  # these enclose mentions and links in every tool
# An @ inside a word, as in an e-mail address, mentions no one, except for Discord's @everyone and @here.
_MENTION = re.compile(r"(?<![A-Za-z0-9])@|@(?=everyone|here)")
_HOSTS_WITHOUT_ENTITIES = ("chat.googleapis.com", "discord.com", "discordapp.com")  # the others follow Slack


def chat_message(text: str, host: str) -> dict[str, Any]:
    """Return a message for Slack, or for a tool at `host` that accepts its format."""
    if host not in _HOSTS_WITHOUT_ENTITIES:
        text = text.replace("&", "&amp;")
    return {"text": _MENTION.sub("@\u200b", text.translate(_BRACKETS))}


def teams_message(text: str, link: str) -> dict[str, Any]:
    """Return a message with an Adaptive Card for Microsoft Teams. A text that is too long ends with "…".

    A line that equals `link` can be clicked.
    """
    blocks: list[dict[str, Any]] = []
    size_bytes = 0
    for line in filter(str.strip, text.splitlines()):
        block = _card_line(line, is_link=line == link)
        size_bytes += len(json.dumps(block))
        if size_bytes > MAX_CARD_BYTES:
            blocks.append(_card_line("…"))
            break
        blocks.append(block)

    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": blocks,
    }
    attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "contentUrl": None, "content": card}
    return {"type": "message", "attachments": [attachment]}


def _card_line(line: str, *, is_link: bool = False) -> dict[str, Any]:
    """Return a line as a TextRun, which unlike a TextBlock is not read as Markdown."""
    shown = line if len(line) <= MAX_CARD_LINE else line[:MAX_CARD_LINE] + "…"
    text_run: dict[str, Any] = {"type": "TextRun", "text": shown}
    if is_link:
        text_run["selectAction"] = {"type": "Action.OpenUrl", "url": line}
    return {"type": "RichTextBlock", "inlines": [text_run]}
