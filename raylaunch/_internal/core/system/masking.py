"""Removes secret variables and URLs' passwords from texts that users pass on, such as the journal and the report.

The driver masks a worker's error before the coordinator receives the error. Masking the journal's lines instead would
miss a value that the coordinator has shortened, and a replay would no longer arrive at the recorded decisions.

The report also quotes the logs of a rank, which aren't masked. `raylaunch report` can mask only the values in its own
environment, so the journal's header has the `fingerprints` of the variables that this environment must contain.
"""

from __future__ import annotations

import html
import json
import os
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any
from urllib.parse import quote, quote_plus, unquote

#: Matches HF_TOKEN, PGPASSWORD and AWS_ACCESS_KEY_ID, but neither TOKENIZERS_PARALLELISM nor MAX_TOKENS.
_SECRET_NAME = re.compile(
    r"SECRET|PASSW|PASSPHRASE|CREDENTIAL|CONNECTION_STRING|(TOKEN|KEY)(?![A-Z])|API_?KEYS|_(PASS|PWD|AUTH|PAT|DSN)$",
    re.IGNORECASE,
)
#: These variables only say where a secret is stored. An error about a missing file must be able to name the file.
_LOCATION_NAME = re.compile(r"_(FILE|PATH|DIR)$|^GOOGLE_APPLICATION_CREDENTIALS$", re.IGNORECASE)
#: Matches the password in `scheme://user:password@host`. It may contain an unescaped `@` or `/`, as in SQLAlchemy's
#: URLs, but digits before a slash are a port.
_USER_PASSWORD = re.compile(r'(://[^\s:/\["]*:)([^\s/"]+|(?!\d*/)[^\s@"]{1,256})(?=@)')
#: Matches a password among a URL's parameters, as in the URLs of JDBC and libpq.
_PARAMETER_PASSWORD = re.compile(r"""([?&;]password=)([^\s&;"']+)""", re.IGNORECASE)
#: A shorter value is a setting, as in USE_AUTH_TOKEN=false or PAD_TOKEN=<pad>, and masking it would garble messages.
MIN_SECRET_LENGTH = 6

#: Pairs of a variable's name and value. A variable may have one value in the driver, and another in the ranks.
Secrets = frozenset[tuple[str, str]]


def find_secrets(*environments: Mapping[str, str]) -> Secrets:
    """Return the variables that are named like secrets, and the passwords of the URLs in any variable."""
    return frozenset(
        (name, secret)
        for environment in environments
        for name, value in environment.items()
        for secret in _secrets_in(name, value)
        if len(secret) >= MIN_SECRET_LENGTH
    )


def _secrets_in(name: str, value: str) -> list[str]:
    """Return the secret parts of a variable. A library may quote a URL's password on its own, and decoded."""
    passwords = [password for _, password in _USER_PASSWORD.findall(value) + _PARAMETER_PASSWORD.findall(value)]
    is_named_like_secret = _SECRET_NAME.search(name) and not _LOCATION_NAME.search(name)
    return [*passwords, *map(unquote, passwords), value if is_named_like_secret else ""]


def fingerprints(secrets: Secrets) -> list[str]:
    """Return `NAME:CHECKSUM` for each variable. The checksum has only one byte, so that it can't confirm a guess."""
    return sorted(
        f"{name}:{zlib.crc32(os.fsencode(value)) % 256}"
        for name, value in secrets
        if name != "RAY_AUTH_TOKEN"  # raylaunch may have generated this token, so that no user could supply it.
    )


def without_secrets(text: str, secrets: Secrets) -> str:
    return without_values(text, [value for _, value in secrets])


def without_values(text: str, values: Iterable[Any]) -> str:
    """Return `text` with `***` for each URL's password, and for each value, also where a library has escaped it.

    Values of up to three characters are kept, because they aren't secrets and occur inside many words.
    """
    spellings = {spelling for value in map(str, values) if len(value.strip()) > 3 for spelling in _spellings(value)}
    for spelling in sorted(spellings, key=len, reverse=True):
        text = text.replace(spelling, "***")
    return without_url_passwords(text)


def without_secret_options(words: Sequence[str]) -> list[str]:
    """Return a command line with `***` for the values in `--api-key VALUE`, `--token=VALUE` and `db.password=VALUE`."""
    masked = []
    follows_secret_option = False
    for word in words:
        # A value may be an assignment itself, as in `--env=HF_TOKEN=VALUE`, or a shell's whole command line.
        assignments = re.finditer(r"([\w.-]+)=|(--[\w.-]+) ", word)
        secret = next((match for match in assignments if _is_secret_option(match[1] or match[2])), None)
        if follows_secret_option and not word.startswith("--"):
            masked.append("***")
        else:
            masked.append(word if secret is None else f"{word[: secret.end()]}***")
        follows_secret_option = word.startswith("-") and "=" not in word and _is_secret_option(word)
    return masked


def _is_secret_option(name: str) -> bool:
    variable = re.sub(r"[.-]", "_", f"_{name}")
    return bool(_SECRET_NAME.search(variable) and not _LOCATION_NAME.search(variable))


def without_url_passwords(text: str) -> str:
    return _PARAMETER_PASSWORD.sub(r"\1***", _USER_PASSWORD.sub(r"\1***", text))


def _spellings(value: str) -> list[str]:
    """Return the forms in which a value appears in plain text, a repr, JSON, HTML or a URL."""
    value = value.strip()  # A token from a file often ends with a line break, which a library may have removed.
    data = value.encode(errors="backslashreplace")
    literals = [repr(value), repr(data)[1:], json.dumps(value), json.dumps(value, ensure_ascii=False)]
    texts = [value, *(literal[1:-1] for literal in literals)]
    return [
        *texts,
        # An exception's message may contain the repr of another message. `repr` escapes single quotes only if that
        # message has double quotes too.
        *(repr(text)[1:-1] for text in texts),
        *(repr(f'"{text}')[2:-1] for text in texts),
        html.escape(value),
        quote(data),
        quote(data, safe=""),
        quote_plus(data),
    ]
