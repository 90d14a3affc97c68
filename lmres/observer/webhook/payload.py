"""The JSON of a message, as the service at a URL wants it.

Slack, Mattermost and most others show ``text`` and ignore other keys, so they get the event's fields too. Google Chat
refuses unknown keys. Discord shows ``content``, of at most 2,000 characters. Workflows of Teams show Adaptive Cards.
"""

import json
from urllib.parse import urlsplit

from lmres.observer.webhook.messages import Message

MAX_DETAIL_CHARS = 1500
MAX_NAME_CHARS = 100
MAX_FIELD_CHARS = 2000
"""A longer field, such as the stacks of all ranks, is left out."""
_DISCORD_DOMAINS = (".discord.com", ".discordapp.com")
_TEAMS_DOMAINS = (".logic.azure.com", ".api.powerplatform.com", ".webhook.office.com")
# Code marks switch markup off, but not mentions such as <!channel>, <users/all> and @everyone. The services have no
# escape in common, so these characters are replaced by ones that look alike.
_MARKUP_REPLACEMENTS = str.maketrans({"`": "'", "<": "‹", ">": "›", "@": "＠"})


def build_payload(message: Message, url: str) -> dict[str, object]:
    """Return the body of the request."""
    run_id = _sanitize(message.event["run_id"], MAX_NAME_CHARS)
    title = _sanitize(message.title, 2 * MAX_NAME_CHARS)
    detail = _sanitize(message.detail, MAX_DETAIL_CHARS)
    text = f"lmres, run `{run_id}`: {title}\n```\n{detail}\n```"

    url_parts = urlsplit(url)
    host = f".{url_parts.hostname}"
    if host == ".chat.googleapis.com":
        return {"text": text}
    if host.endswith(_DISCORD_DOMAINS) and not url_parts.path.endswith("/slack"):
        return {"content": text, "allowed_mentions": {"parse": []}}
    if host.endswith(_TEAMS_DOMAINS):
        lines = (f"lmres, run {run_id}: {title}", detail)  # unlike a TextBlock, a TextRun has no markup
        body = [{"type": "RichTextBlock", "inlines": [{"type": "TextRun", "text": line}]} for line in lines]
        card = {"type": "AdaptiveCard", "version": "1.2", "body": body}
        attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
        return {"type": "message", "attachments": [attachment]}

    fields = {
        key: value for key, value in message.event.items() if len(json.dumps(value, default=str)) <= MAX_FIELD_CHARS
    }
    return {**fields, "text": text}


def _sanitize(text: str, max_chars: int) -> str:
    """Return one line of limited length in which nothing ends a code block or mentions a person."""
    printable = "".join(char if char.isprintable() else " " for char in text[:max_chars])
    line = printable.translate(_MARKUP_REPLACEMENTS)
    if len(text) > max_chars:
        line += "…"
    return line
