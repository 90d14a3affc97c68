"""Format a webhook message as the JSON that the receiving chat service expects.

- Slack, Mattermost and most other services display ``text`` and ignore unknown keys, so they also receive the event's
  fields.
- Google Chat rejects unknown keys.
- Discord displays ``content``, which is limited to 2,000 characters.
- Microsoft Teams workflows display Adaptive Cards.
"""

import json
from urllib.parse import urlsplit

from lmres.observer.webhook.messages import Message

MAX_DETAIL_CHARS = 1500
MAX_NAME_CHARS = 100
MAX_FIELD_CHARS = 2000
"""Maximum JSON length of an event field. Longer fields, such as the stacks of all ranks, are omitted."""
_DISCORD_DOMAINS = (".discord.com", ".discordapp.com")
_TEAMS_DOMAINS = (".logic.azure.com", ".api.powerplatform.com", ".webhook.office.com")
# Backticks disable markup, but not mentions such as <!channel>, <users/all> and @everyone. The services have no common
# escape syntax, so these characters are replaced with lookalikes.
_MARKUP_REPLACEMENTS = str.maketrans({"`": "'", "<": "‹", ">": "›", "@": "＠"})


def build_payload(message: Message, url: str) -> dict[str, object]:
    """Build the request body for a message, choosing the format from the URL's host name."""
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
    """Reduce text to one truncated line that cannot close a code block or mention a user."""
    printable = "".join(char if char.isprintable() else " " for char in text[:max_chars])
    line = printable.translate(_MARKUP_REPLACEMENTS)
    if len(text) > max_chars:
        line += "…"
    return line
