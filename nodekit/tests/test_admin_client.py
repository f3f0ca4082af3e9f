"""Tests for the admin client and for the input handling that all commands share."""

from __future__ import annotations

import click
import pytest
from click.testing import CliRunner

from nodekit.cli import commands, dev_cluster, terminal
from nodekit.client import admin_client
from nodekit.http.application import Api
from nodekit.http.routes import Route
from nodekit.tests.support import Counts, serving


def node(handler):
    return serving(Api("node", [Route("GET", "/locks", handler, "")], Counts()))


def redirect(call, host):
    call.answer(b"{}", 307, (("Location", f"http://{host}{call.target}"),))


async def test_a_list_comes_whole_from_the_leader_which_is_shown_the_token():
    pages = {None: b'{"locks":["a&b"],"next":"a&b"}', "a&b": b'{"locks":["c"]}'}
    shown = []

    def lead(call):
        shown.append(call.headers.get("Authorization"))
        call.answer(pages[call.query().get("after")])

    async with (
        node(lead) as (_, leader),
        node(lambda call: redirect(call, f"127.0.0.1:{leader}")) as (_, follower),
    ):
        assert await admin_client.list_all([f"http://127.0.0.1:{follower}"], "locks", "t") == [
            "a&b",
            "c",
        ]
    assert shown == ["Bearer t"] * 2


async def test_redirects_in_a_circle_end():
    async with node(lambda call: redirect(call, call.headers["Host"])) as (_, port):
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
        commands.value(commands.given(dedupe_id, "VALUE"), as_json), always_json=True
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n"])
def test_the_standard_input_is_read_as_people_save_it(encoding, end):
    done = CliRunner().invoke(program, ["echo"], f"café\r\nau lait{end}".encode(encoding))
    assert done.stdout == '"café\\r\\nau lait"\n'


@pytest.mark.parametrize(("given", "why"), [(b"caf\xe9", "not UTF-8"), (b"NaN", "not JSON")])
def test_what_would_arrive_as_something_else_is_refused(given, why):
    done = CliRunner().invoke(program, ["echo", "--json"], given)
    assert done.exit_code == 2
    assert why in done.stderr


def test_numbers_keep_their_digits():
    given = "[1.50,123456789012345678901234567890]\n"
    assert CliRunner().invoke(program, ["echo", "--json"], given).stdout == given


@pytest.mark.parametrize("flag", ["--dedupe-id", "--dedupe_id", "--Dedupe-ID"])
def test_a_flag_has_any_spelling_and_its_value_only_one(flag):
    assert CliRunner().invoke(program, ["echo", f"{flag}=Job-7"]).stdout == '"Job-7"\n'
