"""How a command is written in the shell that a script was called from: bash or PowerShell.

What start and stop tell a person to type next has to work where the last line was typed.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass

JSON_TYPE = "application/json; charset=utf-8"  # Windows PowerShell sends Latin-1 otherwise


class Bash:
    """bash, zsh and their like."""

    def script(self, name: str, *words: str) -> str:
        """A script of this folder, seen from the top of the copy."""
        return " ".join((f"./scripts/{name}.sh", *words))

    def with_variable(self, name: str, value: str, command: str) -> str:
        """`command` with an environment variable."""
        return f"{name}={value} {command}"

    def switch(self, name: str) -> str:
        """A script's option that takes no value."""
        return f"--{name}"

    def follow(self, log: str) -> str:
        """Show a log as it grows."""
        return f"tail -f {log}"

    def get(self, url: str) -> str:
        """A GET request."""
        return f"curl {url}"

    def post(self, url: str, body: str, token: str | None = None) -> str:
        """A POST of JSON without single quotes; with a token to a node that signed its own key."""
        if not token:
            return f"curl -X POST {url} -d '{body}'"
        return f"curl -k -X POST {url} -H 'Authorization: Bearer {token}' -d '{body}'"


@dataclass(frozen=True)
class PowerShell:
    """Windows PowerShell 5.1 and PowerShell 7 alike.

    runner: what starts a script where the system refuses to run it by its name alone.
    """

    runner: str = ""

    def script(self, name: str, *words: str) -> str:
        """A script of this folder, seen from the top of the copy."""
        path = os.path.join(".", "scripts", f"{name}.ps1")
        return " ".join((*self.runner.split(), path, *words))

    def with_variable(self, name: str, value: str, command: str) -> str:
        """`command` with an environment variable (which stays set in that window)."""
        return f"$env:{name} = {value}; {command}"

    def switch(self, name: str) -> str:
        """A script's option that takes no value."""
        return f"-{name.capitalize()}"

    def follow(self, log: str) -> str:
        """Show a log as it grows."""
        return f"Get-Content {log} -Tail 10 -Wait"

    def get(self, url: str) -> str:
        """A GET request."""
        return f"Invoke-RestMethod {url}"

    def post(self, url: str, body: str, token: str | None = None) -> str:
        """A POST of JSON without single quotes; with a token to a node that signed its own key."""
        if not token:
            return f"Invoke-RestMethod {url} -Method Post -ContentType '{JSON_TYPE}' -Body '{body}'"
        # Only curl takes such a certificate in both; its body comes by the pipe, because Windows
        # PowerShell loses the double quotes of arguments. There `curl` alone is something else.
        curl = "curl.exe" if sys.platform == "win32" else "curl"
        return f"'{body}' | {curl} -k {url} -H 'Authorization: Bearer {token}' -d '@-'"


Shell = Bash | PowerShell


def calling(ps1: str | None) -> Shell:
    """The shell that called. ps1: what a .ps1 script said about itself (the runner), else None."""
    if ps1 is None and sys.platform != "win32":
        return Bash()
    return PowerShell(ps1 or "")
