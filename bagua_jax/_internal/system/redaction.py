"""Remove credentials from text that is printed or stored, such as a client's error."""

import math
import os
import re
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import quote, unquote

_HIDDEN = "***"
_SHORTEST = 6  # shorter values, such as "1" or "false", also occur in harmless text
_FLAG = re.compile(r"--[\w.-]+")
_SECRET_NAME = r"[A-Z0-9_]{0,99}(?:SECRET|TOKEN|PASSWORD|PASSWD|_PASS|_KEY|APIKEY|JWT)"

# A value with a name, in a call, a connection string, JSON or a YAML mapping. The value
# is only looked at, because it may hold further names.
_VALUE = (
    r"""(?=\s*\\?["']?((?<=["'])[^"'\\]{1,4096}"""
    r"""|\[[^\]]{1,4096}\]|\([^)]{1,4096}\)|[^\s,;&)}"'\\]{1,4096}))"""
)
_NAMED = [
    re.compile(rf"""(?<![\w-])([\w-]{{1,99}})\\?["']?\s*(?:=|(?<=["']):){_VALUE}"""),
    re.compile(rf"[{{,]\s*([\w-]{{1,99}}):\s{_VALUE}"),
]

# Names are read as words with underscores. These ends of a name mean a credential, if
# its value has at least the given length.
_OF_TOKENIZERS = "pad|padding|bos|eos|eot|unk|unknown|sep|cls|mask|start|end|stop|image"
_SERVICES = "db|database|sql|mysql|pg|postgres|redis|smtp|mail|ftp|ssh|proxy|user|admin"
_OF_ACCESS = "access|api|auth|bearer|bot|hf|hub|github|gitlab|refresh|secret|session"
_ENDS = {
    rf"password|passwd|passphrase|passcode|(^|_)pwd|({_SERVICES})_?(pass|pw)": 1,
    r"secret|(api|access|secret|account|private|auth|licen[cs]e)_?key": 8,
    rf"^token|({_OF_ACCESS}|{_SERVICES}|slack|wandb)_?token": 8,
}
# These names also have harmless values, such as class_token=learnable or pw=0.5.
_OF_TOKEN = re.compile(rf"(^|_)(?!({_OF_TOKENIZERS})_)[a-z0-9]+_token$")
_WORD_OR_NUMBER = re.compile(r"[A-Za-z]{1,15}(_[a-z]{1,15}){0,3}|[-+.\d_e]+")
_OF_LOGIN = re.compile(
    r"(^|_)(password|passwd|passphrase|pwd|secret)s?_|(^|_)(passwords|secrets)$"
    r"|(^|_)(auth|authorization|authentication|credentials?|creds?|pw|userpass)$|^pw_"
)
_OF_SOMETHING_ELSE = re.compile(
    r"_(file|path|dir|env|var|name|id|column|field|len|length|size|type|mode|policy)s?$"
    r"|(^|_)(num|max|min|use|has|is)_"
)
_HARMLESS = re.compile(
    r"[-+]?\d{1,3}(\.\d+)?(e-?\d+)?|[~./][\w./-]*/[\w.-]*|[\w./-]+\.(json|ya?ml|ini|txt)"
    r"|yes|no|on|off|auto|default|anon|anonymous|basic|bearer|digest|token|oauth2?|iam",
    re.IGNORECASE,
)
# These names also have ordinary words as values, such as pass=forward or login=ada.
_OF_USER = re.compile(r"^(pass|login)$")
_WITH_PASSWORD = re.compile(r".+:.|[\[(].*,|(?=.*\d)(?=.*[A-Z])(?=.*[a-z]).{8}")
# Anywhere in a name, these words mean one if the value looks as if it was generated.
_WORDS = re.compile(
    r"(^|_)(auth|authorization|bearer|cookie|cred|credential|jwt|key|pass|password|pat"
    r"|pw|secret|token|webhook)s?(_|$)"
)
_GENERATED = re.compile(r"(?=[a-z]*\d)[a-z\d]{16}|[a-z]{24}|(-[a-f\d]{4}){4}", re.I)

# The group of each pattern is a credential, whatever its name is.
_CERTAIN = [
    re.compile(r"://[^\s/:]*:(?!\d+/)(\S{1,4096})@"),
    re.compile(r"https?://([^\s/:@]{20,})@"),  # too long for the name of a user
    re.compile(r"(?i)[?&](?:key|sig|[\w-]*signature)=([^\s&'\"]{16,})"),
    re.compile(r"\bBearer ([\w.~+/=-]{16,})"),
    # The forms of Hugging Face, GitHub, GitLab, OpenAI, Slack, AWS, Google, and of JWT.
    re.compile(
        r"(?<![\w-])((?:hf|gh[opsur])_[A-Za-z\d]{30,}|AKIA[A-Z\d]{16}\b"
        r"|(?:github_pat_|glpat-|sk-|xox[abp]-|AIza)(?=[\w-]{0,99}[A-Za-z\d]{16})[\w-]+"
        r"|eyJ[\w-]{8,}\.[\w-]{8,}\.[\w-]+)"
    ),
]
# These are hidden in messages, but are no reason to refuse a config.
_POSSIBLE = [
    re.compile(r"://([^\s/:]+)@"),  # a token instead of a user
    re.compile(
        r"[?&][\w-]*(?:secret|token|password|pwd|key|auth|sig|signature|credential)"
        r"=([^\s&'\"]+)",
        re.IGNORECASE,
    ),
    re.compile(rf"\b{_SECRET_NAME}=([^\s,'\"$]+)"),
]


_from_variables: set[str] = set()  # see `remember`


def remember(name: str, text: str, value: str) -> None:
    """From now on hide the value of a variable, if it fills in a credential.

    Args:
        name: of an argument.
        text: the argument, with the values of its variables.
        value: that of one of these variables.
    """
    setting = f"{name}={text}"
    hidden = [
        setting[start:end] for start, end in _places(setting, _CERTAIN + _POSSIBLE)
    ]
    is_named = name == "key" or is_password(name, text, of_any_length=True)
    if value and (is_named or any(value in part for part in hidden)):
        _from_variables.update((value, quote(value, safe=""), repr(value)[1:-1]))


def hide(text: str) -> str:
    """Replace the credentials in addresses, and those of this process's environment.

    >>> hide("no answer from https://ada:opensesame@tracker.invalid/?token=abc&page=2")
    'no answer from https://ada:***@tracker.invalid/?token=***&page=2'
    """
    for secret in sorted({*_of_environment(), *_from_variables}, key=len, reverse=True):
        if len(secret) >= _SHORTEST:
            text = text.replace(secret, _HIDDEN)
        elif secret in _from_variables:
            text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", _HIDDEN, text)
    pieces, done = [], 0
    for start, end in sorted(_places(text, _CERTAIN + _POSSIBLE)):
        if start >= done:
            pieces += [text[done:start], _HIDDEN]
        done = max(done, end)
    return "".join(pieces) + text[done:]


def hide_in_command(words: Sequence[str]) -> list[str]:
    """Hide the credentials of a command line, also in the word after a flag.

    >>> hide_in_command(["--task.api-key", "made-up-key", "--steps", "9"])
    ['--task.api-key', '***', '--steps', '9']
    """
    return [
        _HIDDEN if _FLAG.fullmatch(flag) and is_password(flag, word) else hide(word)
        for flag, word in zip(["", *words], words, strict=False)
    ]


def has_password(text: str) -> bool:
    """Return whether a text has a credential itself, and not a variable for it.

    >>> [*map(has_password, ["f(password=abc)", "db://ada:abc@host", "f(pad_token=0)"])]
    [True, True, False]
    >>> [*map(has_password, ["f(password=${DB})", "db://ada:${DB}@host", "ssh://a@b"])]
    [False, False, False]
    """
    return any(_places(text, _CERTAIN))


def is_password(name: str, value: Any, *, of_any_length: bool = False) -> bool:
    """Return whether a setting is a credential, and not a variable for one.

    >>> [is_password(x, "made-up-word") for x in ("hubToken", "pad_token", "sort_key")]
    [True, False, False]
    """
    text = str(value)
    if not isinstance(value, str | int) or _is_variable(text):
        return False
    if "${" in text and text.startswith(("[", "(")):  # such as [ada, ${PASSWORD}]
        return False
    words = re.sub(r"(?<=[a-z\d])(?=[A-Z])|\W", "_", name).lower().strip("_")
    is_folder = words == "pwd" and text.startswith("/")
    if (
        is_folder
        or words.endswith("_files")
        or text.lower() in ("none", "null", "true", "false")
    ):
        return False
    if words.endswith("token") and text.startswith(("<", "[")):  # of a tokenizer
        return False
    if _WORDS.search(words) and _GENERATED.search(text):
        return True
    length = math.inf if of_any_length else len(text)
    if any(length >= x and re.search(f"({end})$", words) for end, x in _ENDS.items()):
        return True
    if _OF_TOKEN.search(words):
        return length >= 8 and not _WORD_OR_NUMBER.fullmatch(text)
    if _OF_USER.search(words):
        is_given = _WITH_PASSWORD.match(text) and not text.startswith("{")
        return of_any_length or bool(is_given and "${" not in text)
    if not _OF_LOGIN.search(words) or _OF_SOMETHING_ELSE.search(words):
        return False
    has_parts = text.startswith("{") or "${" in text  # their own names decide
    return not (has_parts or _HARMLESS.fullmatch(text))


def without_passwords(value: Any, name: str = "") -> Any:
    """Hide the credentials in settings, at any depth; ``name`` is that of the value.

    >>> without_passwords({"task": "f(password=abc, n=2)", "pwd": "abc", "steps": 9})
    {'task': 'f(password=***, n=2)', 'pwd': '***', 'steps': 9}
    """
    if isinstance(value, dict):
        return {
            without_passwords(key): without_passwords(x, str(key))
            for key, x in value.items()
        }
    if type(value) in (list, tuple):
        name = "" if any(_is_variable(str(x)) for x in value) else name
        return type(value)(without_passwords(x, name) for x in value)
    if isinstance(value, str) and has_password(value):
        return hide(value)
    return _HIDDEN if is_password(name, value) else value


def _places(
    text: str, patterns: Sequence[re.Pattern[str]]
) -> Iterator[tuple[int, int]]:
    """Yield the spans of credentials with a name, and of those that patterns find."""
    for pattern in _NAMED:
        matches = pattern.finditer(text)
        yield from (x.span(2) for x in matches if is_password(x[1], x[2]))
    for pattern in patterns:
        matches = pattern.finditer(text)
        yield from (x.span(1) for x in matches if not _is_variable(x[1]))


def _is_variable(secret: str) -> bool:
    return secret == _HIDDEN or bool(
        re.match(r"\$(\{\w+(\}|$)|[A-Z_][A-Z0-9_]*$)", secret)
    )


def _of_environment() -> Iterator[str]:
    for name, value in os.environ.items():
        if re.fullmatch(_SECRET_NAME, name):
            yield value
        elif "://" in value:
            for start, end in _places(value, _CERTAIN + _POSSIBLE):
                secret = value[start:end]
                yield from (secret, quote(secret), unquote(secret))
