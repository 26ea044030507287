"""Checks certificates and tokens against a secured node."""

import pickle

import pytest
from coracle_kv import (
    Client,
    CoracleError,
    InvalidArgumentError,
    NotAllowedError,
    UnauthenticatedError,
)


@pytest.fixture
def node(secured_server, monkeypatch):
    monkeypatch.chdir(secured_server.folder)
    return secured_server


def test_a_certificate_has_its_grants(node, tmp_path, monkeypatch):
    node.run("cert", "client", "shop")
    node.run("access", "grant", "read,write", "default", "--prefix", "shop/", "--to", "cert:shop")
    pem = (node.folder / "shop.pem").read_bytes()
    clients = [Client(node.seeds, credentials="shop.pem"), Client(node.seeds, credentials_pem=pem)]
    monkeypatch.chdir(tmp_path)
    for kv in [*clients, *pickle.loads(pickle.dumps(clients))]:
        assert kv.put("shop/k", "v", timeout=30)
        with pytest.raises(NotAllowedError):
            kv.put("other", "v")
        assert "PRIVATE" not in repr(kv)


def test_a_token_has_its_grants_and_stays_secret(node):
    node.run("access", "token", "new", "reader", "--out", "reader.token")
    node.run("access", "grant", "read", "default", "--to", "token:reader")
    token = (node.folder / "reader.token").read_text().strip()
    for setting in [{"token": token}, {"token_file": node.folder / "reader.token"}]:
        kv = Client(node.seeds, credentials="trust.pem", timeout=30, **setting)
        assert kv.get("ready").text == "yes"
        with pytest.raises(NotAllowedError) as raised:
            kv.put("k", "v")
        assert token not in repr(kv) + repr(raised.value) + repr(vars(raised.value))
    node.run("access", "token", "rm", "reader")
    with pytest.raises(UnauthenticatedError):
        Client(node.seeds, credentials="trust.pem", token=token).get("ready")


def test_plain_text_and_another_ca_fail(node, tmp_path):
    node.run("cert", "new", "127.0.0.1", "--dir", tmp_path)
    with pytest.raises(CoracleError, match="certificate"):
        Client(node.seeds, credentials=tmp_path / "trust.pem").connect()
    with pytest.raises(CoracleError):
        Client(node.seeds).get("ready", timeout=0.3)


@pytest.mark.parametrize(
    "settings",
    [
        {"token": "coracle_1_secret"},
        {"token_file": "coracle_1_secret"},
        {"credentials": "-----BEGIN PRIVATE KEY-----\nsecret"},
        {"credentials": b"-----BEGIN PRIVATE KEY-----\nsecret"},
        {"credentials_pem": "secret"},
        {"credentials": "absent.pem"},
    ],
)
def test_unusable_credentials_fail_at_once_without_showing_them(settings):
    with pytest.raises(InvalidArgumentError) as raised:
        Client("127.0.0.1:1", **settings)
    assert "1_secret" not in str(raised.value) and "PRIVATE KEY-" not in str(raised.value)
