"""The subcommands that change the cluster's members: `join` and `leave`."""

from __future__ import annotations

import time

import click

from message_queue.cli.program import POLL_INTERVAL_S, call, connection_options, main
from message_queue.vendor.nodekit.cli import commands, progress, terminal
from message_queue.vendor.nodekit.client.credentials import Token


def _add_ring_change_command(name: str, help: str) -> None:
    @main.command(
        name, help=f"{help} Wait until its partitions have moved, then print the members."
    )
    @connection_options
    @commands.as_json
    @click.argument("addr")
    def change(url: tuple[str, ...], token: Token | None, as_json: bool, addr: str) -> None:
        response = call(url, token, "POST", f"/admin/{name}", body={"addr": addr}, idempotent=True)
        with progress.bar("Moving partitions") as update_progress:
            while True:
                ring = call(url, token, "GET", "/ring")
                if ring["change"] is not None:
                    update_progress(ring["change"]["moved"], ring["change"]["partitions"])
                elif ring["version"] >= response.get("version", 0):
                    break
                time.sleep(POLL_INTERVAL_S)
        terminal.print_table(("position", "addr", "owned"), ring["nodes"], always_json=as_json)


_add_ring_change_command("join", "Add the node at ADDR to the ring.")
_add_ring_change_command("leave", "Remove the node at ADDR from the ring.")
