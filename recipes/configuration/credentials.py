"""Recognizes credentials by their names, and masks those that a configuration or a command spells out.

A name counts by its end, so ``api_key`` and ``hf_token`` are credentials, and ``tokenizer``, ``max_tokens`` and
``password_file`` are none. Any other ``token`` or ``key`` needs a random value, unlike ``sort_key=length``.
"""

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

MASK = "***"

_PASSWORDS = "password|passwd|passphrase"

_KEYS = (
    r"(api|access|secret|private|account|license)[_-]?keys?|access[_-]?key[_-]?id|secret|credentials?|authorization"
    r"|(api|access|auth|bearer|refresh|hf|hub|github)[_-]?token"
)

_PASSWORD, _NAMED = re.compile(rf"({_PASSWORDS})$", re.I), re.compile(rf"({_PASSWORDS}|{_KEYS})$", re.I)

_RANDOM = re.compile(
    r"[a-z\d]{28}|(?=[a-z\d]{0,13}\d[a-z]{1,12}\d)[a-z\d]{16}|[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}", re.I
)
"""A stretch of characters that is no word, or a UUID."""

_OTHER_KEY = re.compile(r"(cache|data|dataset|hash|object|partition|s3)_?key$", re.I)
"""The names of keys that are often random, and no credentials."""

_FILE = re.compile(r"\.(json|ya?ml|pem|ini|toml|txt)$")

_NAME, _VALUE = rf"[\w-]{{0,40}}?({_PASSWORDS}|{_KEYS}|key|token)", r"""['"]?(?P<value>[^\s,;&'"{}\[\]]+)"""

_WITHIN_TEXT = (
    re.compile(rf"(?<![\w-])(?P<name>{_NAME})={_VALUE}", re.I),  # a query, a connection string, or an override
    re.compile(rf"[{{,] ?(?P<name>{_NAME}) ?: ?{_VALUE}", re.I),  # a mapping in an override
)

_IN_URL = re.compile(r"://[^\s/:@]*:(?P<password>[^\s/@]+)@|://(?P<token>[^\s/:@]+)@")

_MOST_SEARCHED = 100
"""The credentials that are searched for in other values. A stranger's file may have thousands."""


def is_credential(name: str, text: str) -> bool:
    """Return whether a setting or a variable certainly holds a credential."""
    is_token = name.lower().endswith("token") and _RANDOM.search(text)
    return bool(is_token or _NAMED.search(name)) and not _FILE.search(text)


def may_be_credential(name: str, text: str) -> bool:
    """Return whether a setting or a variable holds a credential, or a random ``key``, which may also select data."""
    is_key = name.lower().endswith("key") and _RANDOM.search(text) and not re.search(r"\.\w{1,8}$", text)
    return bool(is_key and not _OTHER_KEY.search(name)) or is_credential(name, text)


def spelled_out(value: Any, name: str = "") -> Iterator[tuple[str, str]]:
    """Yield the name and the text of each credential in nested plain values. An interpolation is none."""
    if isinstance(value, Mapping):
        for key, inner in value.items():
            yield from spelled_out(inner, str(key))
    elif type(value) in (list, tuple):
        for inner in value:
            yield from spelled_out(inner, name)
    elif type(value) is int and _PASSWORD.search(name) and not _is_harmless(name, str(value)):
        yield name, str(value)
    elif isinstance(value, str):
        yield from ((inner, value[start:end]) for inner, start, end in _places(value, name))


def _places(text: str, name: str) -> list[tuple[str, int, int]]:
    """Return the name, the start and the end of each credential in the text of a setting."""
    if "${" not in text and may_be_credential(name, text):
        places = [(name, 0, len(text))]
    else:
        pairs = (found for pattern in _WITHIN_TEXT for found in pattern.finditer(text))
        places = [
            (found["name"], *found.span("value")) for found in pairs if may_be_credential(*found.group("name", "value"))
        ]
        for found in _IN_URL.finditer(text):
            if found["password"] or _RANDOM.search(found["token"]):
                places.append((str(found.lastgroup), *found.span(str(found.lastgroup))))
    return [(inner, start, end) for inner, start, end in places if not _is_harmless(inner, text[start:end])]


def _is_harmless(name: str, text: str) -> bool:
    """Return whether the value under a credential's name is a mask, an interpolation, a switch or a small number."""
    is_number = text.isdecimal() and len(text) < (4 if _PASSWORD.search(name) else 8)
    return is_number or text.startswith(MASK) or "${" in text or text.lower() in ("", "$", "null", "true", "false")


def searchable(value: Any) -> dict[str, str]:
    """Return the names of the credentials in plain values by their texts, except those that could match by chance."""
    found = {text: name for name, text in spelled_out(value) if len(text) >= (16 if text.isalpha() else 8)}
    return {text: found[text] for text in sorted(found, key=lambda text: (-len(text), text))[:_MOST_SEARCHED]}


def masked(value: Any, known: Iterable[str] | None = None, name: str = "") -> Any:
    """Return nested plain values with a mask for each credential, also where another value repeats it.

    Args:
        value: the values.
        known: the credentials to search for; None for those of the values themselves.
        name: the values' key.
    """
    known = list(searchable(value) if known is None else known)
    if isinstance(value, Mapping):
        return {key: masked(inner, known, str(key)) for key, inner in value.items()}
    if type(value) in (list, tuple):
        return type(value)(masked(inner, known, name) for inner in value)
    if not isinstance(value, str):
        return MASK if any(spelled_out(value, name)) else value
    parts, position = [], 0
    for start, end in sorted(place[1:] for place in _places(value, name)):
        parts += [value[position:start], MASK] if start >= position else []
        position = max(position, end)
    value = "".join([*parts, value[position:]])
    for text in known:
        value = value.replace(text, MASK)
    return value


def masked_words(words: Iterable[str], known: Iterable[str] = ()) -> list[str]:
    """Return a command's arguments with a mask for each credential, and for some that are ``known``."""
    parts = [word.partition("=") for word in words]
    values = [{key: value.strip("'\"")} for key, _, value in parts]
    known = [*known, *searchable(values)]
    return [
        f"{key}={MASK}" if masked(own, ()) == {key: MASK} else masked(f"{key}{equals}{value}", known)
        for (key, equals, value), own in zip(parts, values, strict=True)
    ]


def masked_overrides(config: Mapping[str, Any]) -> list[str]:
    """Return the overrides of a resolved configuration, without its credentials."""
    return masked_words(config["run"].get("overrides", ()), searchable(config))


def masked_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings by their dotted keys with masks. A hash follows, by which runs with other values differ.

    A password gets no hash, since a guess could be tested against it.
    """
    known = searchable(settings)
    shown = masked(settings, known)
    for key, value in settings.items():
        if shown[key] != value and shown[key] is not value:
            hidden = {text: name for text, name in known.items() if text in str(value)}
            hidden |= {text: name for name, text in spelled_out(value, key)}
            if compared := sorted(text for text, name in hidden.items() if not _PASSWORD.search(name)):
                shown[key] = f"{shown[key]} #{hashlib.sha256(ascii([key, compared]).encode()).hexdigest()[:8]}"
    return shown
