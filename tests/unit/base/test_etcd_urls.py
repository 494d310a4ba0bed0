"""Parsing etcd addresses, and keeping their passwords out of reprs and errors."""

import pytest

from clusterkit import Config, ConfigError
from clusterkit.base.etcd_urls import parse_etcd_urls


@pytest.mark.parametrize(
    "given",
    [
        "http://a:1,https://[::1]:2/etcd",
        " HTTP://a:1/ , https://[::1]:2/etcd/,\n",
        "http://a:1 https://[::1]:2/etcd http://a:1",
        ["http://a:1", "https://[::1]:2/etcd"],
    ],
)
def test_several_endpoints_are_parsed_and_normalised(given):
    assert parse_etcd_urls(given) == (("http://a:1", "https://[::1]:2/etcd"), "", "")


@pytest.mark.parametrize(("written", "password"), [("hush%2F", "hush/"), ("hush:a@b/c#d,e?", "hush:a@b/c#d,e?")])
def test_credentials_move_out_of_the_address(written, password):
    config = Config(etcd=f"http://app:{written}@a:1,http://b:2")
    assert (config.etcd, config.etcd_user, config.etcd_password) == ("http://a:1,http://b:2", "app", password)
    assert "hush" not in repr(config)


@pytest.mark.parametrize(
    "settings",
    [
        {"etcd": "app:hush@a:1"},
        {"etcd": "etcd://app:hush@a:1"},
        {"etcd": "http://app:hush@a:99999"},
        {"etcd": "http://app:hush@a:1,b:2"},
        {"etcd": "http://app:hush"},
        {"etcd": "http://a:1?password=hush"},
        {"etcd": b"http://app:hush@a:1"},
        {"etcd": "http://app:hush@a:1,http://app:hush2@b:1"},
        {"etcd": "http://app:hush@a:1", "etcd_ca": "ca.pem"},
        {"etcd": "http://a:1", "etcd_password": "hush"},
        {"etcd": "http://a:1", "etcd_user": "app", "etcd_password": b"hush"},
        {"etcd": "https://a:1", "etcd_key": "key.pem"},
        {"etcd": None},
    ],
)
def test_invalid_setting_is_rejected_without_showing_the_password(settings):
    with pytest.raises(ConfigError, match="etcd") as raised:
        Config(**settings)
    assert "hush" not in str(raised.value)
