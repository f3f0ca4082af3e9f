"""Run the requests of a service's README in bash or in PowerShell.

Each bash block shows its responses, and the PowerShell block after it must get the same ones.
"""

import asyncio
import json
import os
import shutil
import subprocess
from pathlib import Path

from scripts.tests.manual_pages import code_blocks, matches_example, parse_commands
from scripts.tests.session_runner import SessionRunner
from testkit.cluster.waiting import TIMEOUT_SCALE

# This script prints each response as one line of JSON, whichever command has received it.
_POWERSHELL_SCRIPT = """
$ErrorActionPreference = 'Stop'
$ProgressPreference = 'SilentlyContinue'
$PSNativeCommandArgumentPassing = $env:ARGUMENT_PASSING
$PSNativeCommandUseErrorActionPreference = $true
Set-Alias curl.exe $env:CURL
& ([scriptblock]::Create($env:BLOCK)) | ForEach-Object {
    if ($_ -is [string]) { $_ }
    elseif ($_.StatusCode) { $_.Content }
    else { ConvertTo-Json -Compress -Depth 9 $_ }
}
"""


class ReadmeRunner(SessionRunner):
    """A runner that sends a README's requests with one shell.

    `shell` is "bash", or PowerShell's mode of passing arguments: "Standard", or "Legacy" as in 5.1.
    """

    def __init__(self, service: str, directory: Path, shell: str) -> None:
        super().__init__(service, directory)
        self._shell = shell

    async def run_section(self, page: str, heading: str, step: int | None = None) -> None:
        """Run this shell's block of a section, and compare all responses with the documented ones.

        In a section with several pairs of blocks, `step` is the index of the pair.
        """
        blocks = code_blocks(page, heading)
        pairs = list(zip(blocks[::2], blocks[1::2], strict=True))
        ((bash, powershell),) = pairs if step is None else [pairs[step]]
        assert (bash.language, powershell.language) == ("sh", "powershell")
        commands = parse_commands(bash.text)
        await self.wait_until_ready()
        if self._shell == "bash":
            for command, expected in commands:
                output = await asyncio.to_thread(self._bash, self._substitute(command))
                self._check(output.rpartition("\n")[2], expected)  # `curl -i` prints headers first.
        else:
            output = await asyncio.to_thread(self._powershell, self._substitute(powershell.text))
            responses = [expected for _, expected in commands if expected]
            assert len(output.splitlines()) == len(responses), output
            for line, expected in zip(output.splitlines(), responses, strict=True):
                self._check(line, expected)

    def _substitute(self, text: str) -> str:
        port = super()._substitute("127.0.0.1:8000").partition(":")[2]
        return super()._substitute(text).replace("localhost:8000", f"localhost:{port}")

    def _check(self, response: str, expected: str) -> None:
        if expected.startswith('{"id":'):  # The reader replaces the ID of the example.
            self.replacements.setdefault(json.loads(expected)["id"], json.loads(response)["id"])
        assert matches_example(response, self._substitute(expected)), (response, expected)

    def _powershell(self, block: str) -> str:
        variables = {
            "ARGUMENT_PASSING": self._shell,
            "BLOCK": block,
            "CURL": str(shutil.which("curl")),
            "no_proxy": "127.0.0.1,localhost",
        }
        result = subprocess.run(
            ["pwsh", "-NoProfile", "-Command", _POWERSHELL_SCRIPT],
            cwd=self._directory,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60 * TIMEOUT_SCALE,
            check=False,
        )
        assert result.returncode == 0, (block, result.stdout, result.stderr)
        return result.stdout
