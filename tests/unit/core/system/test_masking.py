"""Secret variables are masked in every common spelling, and other variables are left alone."""

from __future__ import annotations

import html
import json
from urllib.parse import quote, urlencode

import pytest

from raylaunch._internal.core.system.masking import find_secrets, without_secrets


@pytest.mark.parametrize(
    "name", ["HF_TOKEN", "HF_TOKEN_2", "AWS_SECRET_ACCESS_KEY", "WANDB_API_KEY", "PGPASSWORD", "DB_PASS", "api_key"]
)
def test_a_secret_is_masked(name):
    assert without_secrets("wrong: hunter2", find_secrets({name: "hunter2\n"})) == "wrong: ***"


def test_settings_are_not_masked():
    settings = {
        "TOKENIZERS_PARALLELISM": "false",
        "TOKENIZER": "bert-base",
        "MAX_TOKENS": "1000000",
        "USE_AUTH_TOKEN": "false",
        "PAD_TOKEN": "<pad>",
        "HF_TOKEN": "",
        "HF_TOKEN_PATH": "/home/me/token",
        "RAY_AUTH_MODE": "disabled",
        "PWD": "/home/me",
    }
    assert not find_secrets(settings)


@pytest.mark.parametrize("value", ["left\\'\"<é /&\nright", "left'\\right", "left\udcffright"])
@pytest.mark.parametrize(
    "spell",
    [
        str,
        repr,
        json.dumps,
        html.escape,
        lambda value: repr(f'"{value}"'),
        lambda value: repr(ValueError(repr(value))),
    ],
)
def test_an_escaped_secret_is_masked(value, spell):
    masked = without_secrets(spell(value), find_secrets({"PASSWORD": value}))
    assert "left" not in masked
    assert "right" not in masked


def test_a_secret_in_a_request_is_masked():
    value = "pass é/+word"
    text = f"{quote(value)} {urlencode({'key': value})} {value.encode()}"
    assert without_secrets(text, find_secrets({"PASSWORD": value})) == "*** key=*** b'***'"
