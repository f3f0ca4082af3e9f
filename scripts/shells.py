"""Format commands for the shell that called the script: bash or PowerShell.

The scripts suggest commands to run next, and those must work in the user's shell.
"""

import os
import sys
from dataclasses import dataclass

# Without the charset, Windows PowerShell encodes the body as Latin-1.
JSON_CONTENT_TYPE = "application/json; charset=utf-8"
# In Windows PowerShell, `curl` without the extension is an alias of Invoke-WebRequest.
CURL = "curl.exe" if sys.platform == "win32" else "curl"


class Bash:
    """Command syntax for bash, zsh and similar shells."""

    def script(self, name: str, *arguments: str) -> str:
        """Format a call of one of these scripts from the repository root."""
        return " ".join((f"./scripts/{name}.sh", *arguments))

    def with_variable(self, name: str, value: str, command: str) -> str:
        """Format `command` so that it runs with an environment variable set."""
        return f"{name}={value} {command}"

    def switch(self, name: str) -> str:
        """Format a script option that takes no value."""
        return f"--{name}"

    def follow_log(self, log: str) -> str:
        """Format a command that prints a log file as it grows."""
        return f"tail -f {log}"

    def get(self, url: str) -> str:
        """Format a GET request."""
        return f"curl {url}"

    def post(self, url: str, body: str, token: str | None = None) -> str:
        """Format a POST request with a JSON body, which must not contain single quotes.

        Only the secure store needs a token, so a token also disables certificate verification.
        """
        if not token:
            return f"curl -X POST {url} -d '{body}'"
        return f"curl -k -X POST {url} -H 'Authorization: Bearer {token}' -d '{body}'"


@dataclass(frozen=True)
class PowerShell:
    """Command syntax for both Windows PowerShell 5.1 and PowerShell 7.

    Attributes:
        runner: The prefix that starts a script if the execution policy forbids running it directly.
    """

    runner: str = ""

    def script(self, name: str, *arguments: str) -> str:
        """Format a call of one of these scripts from the repository root."""
        path = os.path.join(".", "scripts", f"{name}.ps1")
        return " ".join((*self.runner.split(), path, *arguments))

    def with_variable(self, name: str, value: str, command: str) -> str:
        """Format `command` with an environment variable, which stays set in that window."""
        return f"$env:{name} = {value}; {command}"

    def switch(self, name: str) -> str:
        """Format a script option that takes no value."""
        return f"-{name.capitalize()}"

    def follow_log(self, log: str) -> str:
        """Format a command that prints a log file as it grows."""
        return f"Get-Content {log} -Tail 10 -Wait"

    def get(self, url: str) -> str:
        """Format a GET request."""
        return f"Invoke-RestMethod {url}"

    def post(self, url: str, body: str, token: str | None = None) -> str:
        """Format a POST request with a JSON body, which must not contain single quotes.

        Only the secure store needs a token, so a token also disables certificate verification.
        """
        if not token:
            options = f"-Method Post -ContentType '{JSON_CONTENT_TYPE}' -Body '{body}'"
            return f"Invoke-RestMethod {url} {options}"
        # Only curl can accept a self-signed certificate in both versions of PowerShell. The body is
        # piped, because Windows PowerShell strips double quotes from the arguments of programs.
        return f"'{body}' | {CURL} -k {url} -H 'Authorization: Bearer {token}' -d '@-'"


type Shell = Bash | PowerShell


def pop_calling_shell(argv: list[str]) -> Shell:
    """Remove `--ps1[=RUNNER]` from `argv` and return the shell that called the script.

    The .ps1 wrappers pass this option. Without it, the shell is PowerShell on Windows and bash
    elsewhere.
    """
    for argument in argv:
        option, _, runner = argument.partition("=")
        if option == "--ps1":
            argv.remove(argument)
            return PowerShell(runner)
    return PowerShell() if sys.platform == "win32" else Bash()
