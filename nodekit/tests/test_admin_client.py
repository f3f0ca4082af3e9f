"""Tests for the admin client and for the input handling that all commands share."""

import click
import pytest
from click.testing import CliRunner

from nodekit.cli import commands, dev_cluster, terminal
from nodekit.client import admin_client
from nodekit.http.application import Api
from nodekit.http.routes import Route
from nodekit.tests.support import Counters, serving
from nodekit.tests.test_tls import make_certificate, save_pem


def serve_locks(handler):
    return serving(Api("lock_manager", [Route("GET", "/locks", handler, "")], Counters()))


def redirect(request, host):
    request.respond(b"{}", 307, (("Location", f"http://{host}{request.target}"),))


async def test_list_all_follows_redirects_and_pages_with_token():
    pages = {None: b'{"locks":["a&b"],"next":"a&b"}', "a&b": b'{"locks":["c"]}'}
    authorizations = []

    def leader_handler(request):
        authorizations.append(request.headers.get("Authorization"))
        request.respond(pages[request.query().get("after")])

    async with (
        serve_locks(leader_handler) as (_, leader_port),
        serve_locks(lambda request: redirect(request, f"127.0.0.1:{leader_port}")) as (
            _,
            follower_port,
        ),
    ):
        assert await admin_client.list_all([f"http://127.0.0.1:{follower_port}"], "locks", "t") == [
            "a&b",
            "c",
        ]
    assert authorizations == ["Bearer t"] * 2


async def test_incomplete_list_is_read_again_and_then_fails(monkeypatch):
    pages = [b'{"locks":["a"],"complete":false}', b'{"locks":["a","b"]}'] * 2
    monkeypatch.setattr(admin_client, "LIST_RETRY_S", 0)
    async with serve_locks(lambda request: request.respond(pages.pop(0))) as (_, port):
        urls = [f"http://127.0.0.1:{port}"]
        assert await admin_client.list_all(urls, "locks", None) == ["a", "b"]
        monkeypatch.setattr(admin_client, "ELECTION_TIMEOUT_S", 0)
        with pytest.raises(admin_client.IncompleteListError) as failure:
            await admin_client.list_all(urls, "locks", None)
    assert failure.value.rows == ["a"]


async def test_redirect_loop_ends():
    async with serve_locks(lambda request: redirect(request, request.headers["Host"])) as (_, port):
        with pytest.raises(admin_client.UnavailableError, match="not the leader"):
            await admin_client.request([f"http://127.0.0.1:{port}"], "GET", "/locks")


program = commands.Program(
    dev_cluster.ClusterSpec(package="small", plan=lambda *_: (), example_command=""), ""
)


@program.command()
@commands.as_json
@click.option("--dedupe-id")
def echo(as_json, dedupe_id):
    terminal.print_value(
        commands.parse_value(commands.argument_or_stdin(dedupe_id, "VALUE"), as_json),
        always_json=True,
    )


@program.command()
@commands.url_option(program)
@commands.auth_options(program)
def urls(url, token):
    click.echo(" ".join(url))


@pytest.mark.full
def test_url_without_scheme_uses_https_if_ca_is_given(tmp_path):
    arguments = ["urls", "--url", "a:1,http://b:2"]
    assert CliRunner().invoke(program, arguments).stdout == "http://a:1 http://b:2\n"
    variables = {"SMALL_CA": str(save_pem(tmp_path, "ca", make_certificate("ca")))}
    assert (
        CliRunner().invoke(program, arguments, env=variables).stdout == "https://a:1 http://b:2\n"
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
def test_stdin_is_decoded_from_utf_8(encoding, end):
    result = CliRunner().invoke(program, ["echo"], f"café\r\nau lait{end}".encode(encoding))
    assert result.stdout == '"café\\r\\nau lait"\n'


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"caf\xe9", "not UTF-8"),
        ("1".encode("utf-16"), "convert it"),
        ("1".encode("utf-16-le"), "convert it"),
        (b"NaN", "not JSON"),
    ],
)
def test_invalid_stdin_is_rejected(data, message):
    result = CliRunner().invoke(program, ["echo", "--json"], data)
    assert result.exit_code == 2
    assert message in result.stderr


def test_json_numbers_keep_their_digits():
    data = "[1.50,123456789012345678901234567890]\n"
    assert CliRunner().invoke(program, ["echo", "--json"], data).stdout == data


@pytest.mark.parametrize("flag", ["--dedupe-id", "--dedupe_id", "--Dedupe-ID"])
def test_flag_spelling_is_normalized_but_value_is_not(flag):
    assert CliRunner().invoke(program, ["echo", f"{flag}=Job-7"]).stdout == '"Job-7"\n'
