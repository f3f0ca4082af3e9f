"""Tests that nodes and commands ignore no flag or variable, generated from their definitions."""

import dataclasses
import re
from importlib import import_module
from pkgutil import resolve_name

import click
import pytest
from click.testing import CliRunner

NODES = {
    "LOCK_MANAGER": ("lock_manager.config", "Config"),
    "MESSAGE_QUEUE": ("message_queue.config", "Config"),
    "MESI_CACHE": ("mesi_cache.config", "Config"),
    "SECURE_STORE_NODE": ("secure_store.config", "Config"),
    "SECURE_STORE_WITNESS": ("secure_store.config", "WitnessConfig"),
}
PROGRAMS = {
    "lock_manager": "lock_manager.cli.main:main",
    "message_queue": "message_queue.cli.main:main",
    "mesi_cache": "mesi_cache.cli.main:main",
    "secure_store": "secure_store.cli.main:main",
}


class Node:
    """One kind of node, with the flags and variables of all its settings."""

    def __init__(self, prefix):
        module, class_name = NODES[prefix]
        self.module, self.prefix = import_module(module), prefix
        self.settings = import_module(f"{module.split('.')[0]}.vendor.nodekit.config.settings")
        config_class = getattr(self.module, class_name)
        self.parse = self.module.parse_witness if "WITNESS" in prefix else self.module.parse
        self.variables = self.settings.list_variables(config_class, prefix)
        self.flags = [
            f"--{name}"
            for option in dataclasses.fields(config_class)
            if option.metadata
            for name in (option.metadata["flag"] or option.name, *option.metadata["aliases"])
        ]

    def error(self, *argv, **environ):
        with pytest.raises(self.settings.ConfigError) as caught:
            self.parse(argv, environ)
        return str(caught.value)


@pytest.fixture(params=NODES)
def node(request):
    return Node(request.param)


@pytest.mark.parametrize("text", ["", " \r\n"])
def test_empty_flag_or_variable_is_rejected(node, text):
    for flag in node.flags:
        assert "the value is empty" in node.error(f"{flag}={text}")
    for variable in node.variables:
        assert f"{variable}: the value is empty" in node.error(**{variable: text})
    if "--cluster_secret_file" in node.flags:
        assert "CLUSTER_SECRET: the value is empty" in node.error(CLUSTER_SECRET=text)


def test_address_list_needs_an_address_and_cannot_be_repeated(node):
    for flag in {"--peers", "--join", "--peer_http_addrs"}.intersection(node.flags):
        assert re.match(r"--\w+: expected .*host:port", node.error(flag, ", ;"))
    assert "--peers: give it only once" in node.error("--peers=a:1", "--peers=b:1")


def test_misspelled_flag_or_variable_is_rejected_with_the_closest_name(node):
    for flag in node.flags:
        suggestions = node.error(f"{flag}{flag[-1]}=1").partition("Did you mean")[2]
        assert f"'{flag.lower()}'" in suggestions
    for variable in node.variables:
        for misspelled in (variable + variable[-1], variable.lower()):
            assert f"{misspelled} (did you mean {variable}?)" in node.error(**{misspelled: "1"})


@pytest.mark.parametrize(
    ("prefix", "name", "closest"),
    [
        ("LOCK_MANAGER", "LOCK_MANAGER_TOKEN_FILE", "LOCK_MANAGER_TOKENS_FILE"),
        ("MESSAGE_QUEUE", "MESSAGE_QUEUE_DATADIR", "MESSAGE_QUEUE_DATA_DIR"),
        ("MESI_CACHE", "MESI_CACHE_PORT", ""),
        ("SECURE_STORE_NODE", "SECURE_STORE_TOKENS_FILE", "SECURE_STORE_NODE_TOKENS_FILE"),
        ("SECURE_STORE_NODE", "SECURE_STORE_WITNESS_URL", "SECURE_STORE_NODE_WITNESS"),
        ("SECURE_STORE_WITNESS", "SECURE_STORE_DATA_DIR", "SECURE_STORE_WITNESS_DATA_DIR"),
    ],
)
def test_likely_mistake_is_rejected(prefix, name, closest):
    assert re.search(f"variable: {name} .*{closest}", Node(prefix).error(**{name: "9000"}))


def test_variables_of_clients_other_nodes_and_kubernetes_are_allowed(node):
    service = node.prefix.removesuffix("_NODE").removesuffix("_WITNESS")
    suffixes = ("URL", "TOKEN", "CA", "CERT", "ROLE_ID", "SECRET_ID")
    environ = {f"{service}_{suffix}": "x" for suffix in suffixes}
    for other in NODES.keys() - {node.prefix}:
        environ |= dict.fromkeys(Node(other).variables, "x")
    for name in (service, node.prefix, f"{service}_HEADLESS"):
        environ |= {
            f"{name}_SERVICE_HOST": "10.0.0.1",
            f"{name}_SERVICE_PORT": "8000",
            f"{name}_SERVICE_PORT_HTTP": "8000",
            f"{name}_PORT": "tcp://10.0.0.1:8000",
            f"{name}_PORT_8000_TCP": "tcp://10.0.0.1:8000",
            f"{name}_PORT_8000_TCP_PORT": "8000",
        }
    assert "the following arguments are required" in node.error(**environ)


def walk(command, path=()):
    """Yield the words and the definition of each subcommand that click parses."""
    if type(command).__name__ == "LazyCommand":
        command = command.load()
    if isinstance(command, click.Group):
        for name, subcommand in command.commands.items():
            yield from walk(subcommand, (*path, name))
    elif type(command).__name__ != "RawArgumentsCommand":
        yield path, command


@pytest.mark.parametrize("package", PROGRAMS)
def test_command_rejects_repeated_or_empty_option_and_empty_variable(
    package, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    main = resolve_name(PROGRAMS[package])
    cases = []
    for path, command in walk(main):
        for option in command.params:
            if not isinstance(option, click.Option) or option.is_flag:
                continue
            flag = max(option.opts, key=len)
            if not option.multiple:
                cases.append(([*path, f"{flag}=1", f"{flag}=2"], {}, "only once"))
            cases.append(([*path, f"{flag}="], {}, "the value is empty"))
            if option.envvar:
                cases.append((list(path), {option.envvar: ""}, f"{option.envvar} is empty"))
    assert len(cases) > 30
    accepted = []
    for arguments, environ, message in cases:
        result = CliRunner().invoke(main, arguments, env=environ)
        if result.exit_code != 2 or message not in result.output:
            accepted.append(f"{arguments} {environ}: {result.output}")
    assert not accepted, "\n".join(accepted)
    assert not list(tmp_path.iterdir())
