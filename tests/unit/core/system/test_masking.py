"""Secret variables are masked in every common spelling, and other variables are left alone."""

from __future__ import annotations

import html
import json
import shlex
from urllib.parse import quote, urlencode

import pytest

from raylaunch._internal.core.system.masking import find_secrets, without_secret_options, without_secrets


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


@pytest.mark.parametrize(
    "url",
    [
        "postgresql+psycopg://me:{}@db:5432/runs",
        "redis://:{}@cache",
        "https://me@example.org:{}@[::1]/simple",
        "--data=ftp://me:{}@host/a@b",
        "jdbc:mysql://db/runs?user=me&password={}&ssl=true",
    ],
)
@pytest.mark.parametrize("password", ["pw", "p@ss:w", "p%40ss", "a/b+c=", "123456"])
def test_a_urls_password_is_masked_without_a_variable(url, password):
    assert without_secrets(f"no '{url.format(password)}'", frozenset()) == f"no '{url.format('***')}'"


def test_a_urls_password_is_masked_on_its_own_whatever_the_variables_name():
    secrets = find_secrets({"WAREHOUSE": "postgres://me:hunter%402@db/runs"})
    assert without_secrets("db refuses hunter@2 and hunter%402", secrets) == "db refuses *** and ***"


@pytest.mark.parametrize(
    "text",
    ["http://host:8080/@me", "ssh://git@host:22/a", "s3://bucket/a:b@c", "http://[::1]:80/a@b", "tcp://h:1 me@host"],
)
def test_a_url_without_a_password_is_kept(text):
    assert not find_secrets({"URL": text})
    assert without_secrets(text, frozenset()) == text


@pytest.mark.parametrize(
    ("line", "shown"),
    [
        ("--api-key hunter22 data", "--api-key *** data"),
        ("--hub_token=hunter22 --max_tokens=5", "--hub_token=*** --max_tokens=5"),
        ("+wandb.api_key=hunter22 tokenizer=gpt2", "+wandb.api_key=*** tokenizer=gpt2"),
        ("--env=HF_TOKEN=hunter22 --pass hunter22", "--env=HF_TOKEN=*** --pass ***"),
        ("--use-auth-token --rate 3 --key-file id.pem", "--use-auth-token --rate 3 --key-file id.pem"),
        ("-c 'train --password hunter22 --rate 3'", "-c 'train --password ***'"),
    ],
)
def test_the_value_of_a_secret_option_is_masked(line, shown):
    assert without_secret_options(shlex.split(line)) == shlex.split(shown)
