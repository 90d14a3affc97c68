"""Find the credentials in a text by their form, or by what precedes them. ``credentials`` removes them."""

import re
from collections.abc import Iterator

from lmres.system.credential_names import MIN_CHARS, is_credential

MAX_VALUE_CHARS = 4096
MIN_TOKEN_CHARS = 16
_MIN_CLASS_CHANGES = 6
"""A random token changes this often between digits, letters and capitals. ``Mixtral-8x7B-v0`` does not."""

# A password may contain a slash, so the login ends at the last "@".
URL_LOGIN = re.compile(rf"(?<=://)(?:[^/\s:]{{0,256}}:[^\s'\"]{{0,{MAX_VALUE_CHARS}}}|[^/\s]+)(?=@)")
URL_QUERY = re.compile(r"(?<=\?)[\w.%-]+=[^\s'\"]*")  # also without a scheme, as urllib3 quotes a URL

_VALUE = r"([^\s'\"]+)"
_NEXT_WORD = r"(?: |['\"], ['\"])"  # also as ``subprocess`` quotes a command
_CREDENTIALS = (
    r"https?://(?:[^\s'\"]{0,256}?[./-])?(?:web)?hooks?(?:[.:][^/\s]*)?/([^\s'\"?]+)",
    rf"(?i)\bbearer {_VALUE}",
    rf"Authorization: (?:[A-Za-z]{{3,12}} )?{_VALUE}",
    r"Cookie: ((?:[^\s'\"]+; )*[^\s'\"]+)",
    rf"\blogin \S+\s+password {_VALUE}",  # .netrc
    rf"(?<![\w-])(?:-u|--user|--proxy-user)(?:{_NEXT_WORD}|=)[^\s'\":/]+:(?!\d+\b){_VALUE}",
    rf"\b(?:mysql\w*|sshpass|login)\b.{{0,200}}?(?<![\w-])-p{_NEXT_WORD}?(?!-){_VALUE}",
    rf"\bredis-cli\b.{{0,200}}?(?<![\w-])-a{_NEXT_WORD}{_VALUE}",
    rf"(?:\bpass:|\b(?:IDENTIFIED BY|PASSWORD) '| -U \w+%){_VALUE}",  # openssl, SQL and smbclient
    r"\b((?:hf_|gh[opsu]_)[A-Za-z0-9]{30,}|(?:github_pat_|glpat-|sk-|xox[abp]-)[\w-]{20,})",
    r"\b(A[KS]IA[A-Z0-9]{16}|AIza[\w-]{35}|eyJ[\w-]{8,256}\.eyJ[\w-]+\.[\w-]*)",
    r"PRIVATE KEY-----\s*([\w+/=\\][\w+/=\\\s]*)",
)
_CREDENTIAL_PATTERNS = tuple(map(re.compile, _CREDENTIALS))
"""The first group of each pattern is a credential."""
_TOKEN_PLACES = (
    re.compile(r"\bhttps?://[^\s'\"?/]+(/[^\s'\"?]+)"),  # only the path, because a pod's name looks random too
    re.compile(r"\b(?!s3|gs|abfs|az|file|hf|http|tcp)[a-z][a-z0-9]{1,15}://([^\s'\"?]+)"),  # a service, not storage
    re.compile(r"(?<![\w/])\w+/([^\s'\"/@]+)@"),  # USER/PASSWORD@DATABASE
    re.compile(r"(?<![\w-])-[akpt][ =]([^\s'\"/]+)"),
)
"""A random token in the first group is a credential, unless it is a digest or is in the URL of a file."""
_FILE_SUFFIX = re.compile(r"/[^/]*\.[a-z][a-z0-9]{1,11}$")
_TOKEN = re.compile(rf"(?:(?<=%20)|(?<![\w%-]))[\w-]{{{MIN_TOKEN_CHARS},}}", re.ASCII)
_DIGEST = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_CLASS_CHANGE = re.compile(r"[0-9](?=[A-Za-z])|[A-Za-z](?=[0-9])|[a-z](?=[A-Z])")
_NAMED = (
    re.compile(
        r"(?<![\w-])([\w-]{2,64})(?:(?P<assigns>\\?['\"]: ?|=)|: | = )(?:b?\\?(?P<quote>['\"]))?"
        r"(?:Basic |[Tt]oken |Bearer )?"
    ),
    re.compile(r"(?<![\w-])--([\w.-]{2,64})(?P<assigns> |['\"], )(?P<quote>['\"])?(?!-)"),
    re.compile(r"<([\w-]{2,64})(?P<assigns>(?P<quote>>))(?=[^<\n]{1,256}</)"),
)
_WORD_PAIR = re.compile(rf"(?<![\w-])([\w-]{{2,64}}){_NEXT_WORD}(?=([\w+/=.-]{{{MIN_TOKEN_CHARS},}}))")
_VALUES_BY_QUOTE = {
    None: re.compile(r"[^\s'\",;&)\]}]+"),
    "'": re.compile(r"[^'\n]+"),
    '"': re.compile(r'[^"\n]+'),
    ">": re.compile(r"[^<]+"),
}


def find_credentials(text: str) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each credential, apart from ``URL_LOGIN`` and ``URL_QUERY``. They may overlap."""
    for pattern in _CREDENTIAL_PATTERNS:
        yield from (match.span(1) for match in pattern.finditer(text))

    for place in (match for pattern in _TOKEN_PLACES for match in pattern.finditer(text)):
        if not _FILE_SUFFIX.search(place[1]):
            tokens = _TOKEN.finditer(text, *place.span(1))
            yield from (token.span() for token in tokens if _is_random(token[0]) and not _DIGEST.fullmatch(token[0]))

    for name in (match for pattern in _NAMED for match in pattern.finditer(text)):
        value = _VALUES_BY_QUOTE[name["quote"]].match(text, name.end(), name.end() + MAX_VALUE_CHARS)
        if value is None or not is_credential(name[1], value[0]):
            continue
        # In prose, a colon often precedes a plain word.
        if name["assigns"] or (len(value[0]) >= MIN_CHARS and not value[0].isalpha()):
            yield value.span()
    for pair in _WORD_PAIR.finditer(text):
        if (pair[1] == "login" or is_credential(pair[1], pair[2])) and _is_random(pair[2]):
            yield pair.span(2)


def random_tokens(text: str) -> list[str]:
    """Return the parts of a text that look like issued tokens."""
    return list(filter(_is_random, _TOKEN.findall(text)))


def _is_random(text: str) -> bool:
    return len(_CLASS_CHANGE.findall(text)) >= _MIN_CLASS_CHANGES
