"""A path that was not meant literally is refused before anything is created, and a dotted YAML key is explained."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

from agi.core.dht import SyncDHTClient
from agi.core.dht.config import KNOBS, load_config
from agi.core.dht.config.paths import PATH_SETTINGS
from agi.core.dht.errors import ConfigError

VARIABLES = ["$SCRATCH/data", "${HOME}/certs", "/data/run-$USER", "$(POD_NAME)", "${X:-/tmp}/{node_id}"]
BOOLEANS = ["false", "True", "off", "no"]


@pytest.fixture(autouse=True)
def _empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def refusal(text: str = "", environ: dict[str, str] | None = None, overrides: dict[str, str] | None = None) -> str:
    file = Path("node.yaml")
    file.write_text(text, encoding="utf-8")
    with pytest.raises(ConfigError) as refused:
        load_config(file, environ or {}, overrides or {})
    return refused.value.message


def test_every_path_setting_is_checked() -> None:
    assert {key for key, knob in KNOBS.items() if "a path" in knob.kind.accepts} == PATH_SETTINGS


@pytest.mark.parametrize("key", sorted(PATH_SETTINGS))
def test_variables_and_booleans_are_refused_from_every_source(key: str) -> None:
    _, group, name = key.split(".")
    for path in VARIABLES + BOOLEANS:
        messages = {
            "node.yaml:3": refusal(f"dht:\n  {group}:\n    {name}: {path}\n"),
            "environment": refusal(environ={key.upper().replace(".", "_"): path}),
            "command line": refusal(overrides={key: path}),
        }
        for source, message in messages.items():
            assert message.startswith(source)
            assert f"{key} must be a path" in message
            assert ("not expanded" if path in VARIABLES else "not a boolean") in message
            assert "move" not in message


@pytest.mark.parametrize(
    ("path", "created"),
    [("$SCRATCH/data", "$SCRATCH/data"), ("$SCRATCH/n-{node_id}", "$SCRATCH/n-1"), ("false", "false")],
)
def test_a_literal_directory_must_be_moved(path: str, created: str, tmp_path: Path) -> None:
    (tmp_path / created).mkdir(parents=True)
    message = refusal(overrides={"storage.path": path})
    assert "move it" in message
    assert str(tmp_path / created.split("/", maxsplit=1)[0]) in message


@pytest.mark.parametrize("path", ["./false", "offline", "//server/c$/data", "cost$", "~/data/{node_id}"])
def test_other_paths_are_accepted(path: str) -> None:
    assert load_config(None, {}, {"storage.path": path}).storage.path == path


def test_the_working_directory_may_have_any_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "DOMAIN$ann"
    directory.mkdir()
    monkeypatch.chdir(directory)
    assert load_config(None, {}, {"storage.path": str(directory / "data")}).storage_path() == directory / "data"
    assert "$X is not expanded" in refusal(overrides={"storage.path": str(directory / "$X")})


@pytest.mark.real_time
@pytest.mark.heavy
@pytest.mark.parametrize("name", ["$SCRATCH", "false"])
def test_open_takes_its_path_literally(name: str, tmp_path: Path) -> None:
    with SyncDHTClient.open(f"./{name}") as client:
        client.put("k", b"v")
    assert any((tmp_path / name).iterdir())


@pytest.mark.parametrize(
    "text",
    [
        "dht.network.port: 1",
        "network.port: 1",
        "dht: {network.port: 1}",
        "dht: {dht.network.port: 1}",
        "dht: {network: {network.port: 1}}",
        "dht.network: {port: 1}",
    ],
)
def test_a_dotted_key_is_shown_nested(text: str) -> None:
    _, suggested, _ = refusal(text).split("`")
    filled = suggested.replace("...", "1" if "port" in suggested else "{port: 1}")
    assert yaml.safe_load(filled) == {"dht": {"network": {"port": 1}}}


def test_a_misspelt_dotted_key_gets_both_hints() -> None:
    message = refusal("dht: {network.prot: 1}")
    assert "did you mean dht.network.port?" in message
    assert "nest" in message
