"""HTTP clients for the walkthrough, which print each request as a shell command and then run it.

The walkthrough doubles as a tutorial, so it sends requests with the tools that the user would type:
curl in bash, and Invoke-WebRequest or curl.exe in PowerShell.
"""

import base64
import json
import os
import shlex
import shutil
import subprocess
import sys
import urllib.error
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from clusters import local_opener
from processes import echo
from services import ScriptError
from shells import CURL

REQUEST_TIMEOUT_S = 30
# These options are added to each curl command but not printed. They bypass any configured proxy,
# because all nodes are local. They also make curl print the status code on a final line.
_CURL_OPTIONS = f"-sS --noproxy '*' --max-time {REQUEST_TIMEOUT_S} -w '\\n%{{http_code}}'"
_POWERSHELL_SESSION = Path(__file__).with_name("demo_session.ps1")


@dataclass(frozen=True)
class Request:
    """An HTTP request. The method is POST if there is a body, and GET otherwise.

    Attributes:
        url: The URL. For HTTPS, the certificate is not verified.
        body: The JSON body. Its strings must not contain single quotes.
        token: The bearer token.
        expects_redirect: Whether the response is a redirect, which must not be followed.
    """

    url: str
    body: dict[str, Any] | None = None
    token: str | None = None
    expects_redirect: bool = False


@dataclass(frozen=True)
class Response:
    """The status code and body of an HTTP response."""

    status: int
    body: str

    def __str__(self) -> str:
        return f"{self.status} {self.body}"

    @property
    def fields(self) -> dict[str, Any]:
        """The body parsed as a JSON object, or an empty dict if it is not one."""
        try:
            parsed = json.loads(self.body)
        except ValueError:
            return {}
        return parsed if isinstance(parsed, dict) else {}


def send_quietly(url: str, body: dict[str, Any] | None = None) -> Response:
    """Send a request that is not part of the tutorial, such as a poll, without printing it."""
    data = None if body is None else json.dumps(body).encode()
    try:
        with local_opener().open(url, data, timeout=REQUEST_TIMEOUT_S) as response:
            return Response(response.status, response.read().decode())
    except urllib.error.HTTPError as error:
        return Response(error.code, error.read().decode())
    except OSError as error:
        raise ScriptError(f"no response from {url}: {error}") from error


def _curl_command(request: Request) -> str:
    """Format a curl command without its body. The result is valid in both shells."""
    arguments = [CURL]
    if request.url.startswith("https:"):
        arguments.append("-k")
    if request.body is not None:
        arguments += ["-X", "POST"]
    arguments.append(request.url)
    if request.token:
        arguments += ["-H", f"Authorization: Bearer {request.token}"]
    if request.body is not None:
        arguments += ["-H", "Content-Type: application/json"]
    return shlex.join(arguments)


class ShellClient(ABC):
    """A client that sends requests by running commands of one shell.

    `send()` sends a request and waits for its response. To leave a request in flight, call
    `start()` and later `finish()`. Use a second client for any requests in between.
    """

    prompt: str

    def send(self, request: Request) -> Response:
        """Print and run the command for `request`, then print and return the response."""
        self.start(request)
        response = self.finish()
        echo(str(response))
        return response

    def start(self, request: Request) -> None:
        """Print the command for `request` and start it without waiting for the response."""
        command = self._format(request)
        echo(f"{self.prompt} {command}")
        self._run(command)

    @abstractmethod
    def finish(self) -> Response:
        """Wait for the command that `start()` began and return its response."""

    @abstractmethod
    def close(self) -> None:
        """Stop any process that the client has started."""

    @abstractmethod
    def _format(self, request: Request) -> str: ...

    @abstractmethod
    def _run(self, command: str) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class BashClient(ShellClient):
    """A client that runs curl, with arguments split as bash would split them."""

    prompt = "$"

    def __init__(self) -> None:
        if shutil.which(CURL) is None:
            raise ScriptError("the demo requires curl")
        self._curl: subprocess.Popen[str] | None = None

    def _format(self, request: Request) -> str:
        if request.body is None:
            return _curl_command(request)
        return f"{_curl_command(request)} -d '{json.dumps(request.body)}'"

    def _run(self, command: str) -> None:
        argv = shlex.split(f"{command} {_CURL_OPTIONS}")
        self._curl = subprocess.Popen(argv, stdout=subprocess.PIPE, encoding="utf-8")

    def finish(self) -> Response:
        """Wait for curl to exit and return the response."""
        if self._curl is None:
            raise RuntimeError("finish() was called before start()")
        output, _ = self._curl.communicate()
        if self._curl.returncode != 0:
            raise ScriptError("curl received no response; see its message above")
        body, _, status = output.rpartition("\n")
        return Response(int(status), body)

    def close(self) -> None:
        """Kill curl if a request is still in flight."""
        if self._curl is not None:
            self._curl.kill()
            self._curl.wait()


class PowerShellClient(ShellClient):
    """A client that runs commands in one long-lived PowerShell process (demo_session.ps1).

    Starting PowerShell for each request would add about a second per step. demo.ps1 passes its own
    executable in DEMO_POWERSHELL, so the commands run in the version that the user is running.
    """

    prompt = "PS>"

    def __init__(self) -> None:
        default = "powershell" if sys.platform == "win32" else "pwsh"
        argv = [os.environ.get("DEMO_POWERSHELL", default), "-NoProfile", "-NonInteractive"]
        argv += ["-InputFormat", "None", "-ExecutionPolicy", "Bypass"]
        argv += ["-File", str(_POWERSHELL_SESSION), str(REQUEST_TIMEOUT_S)]
        self._session = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        if self._session.stdin is None or self._session.stdout is None:
            raise RuntimeError("the pipes to PowerShell were not created")
        self._commands, self._results = self._session.stdin, self._session.stdout

    def _format(self, request: Request) -> str:
        body = json.dumps(request.body)
        # In Windows PowerShell, Invoke-WebRequest can neither accept a self-signed certificate nor
        # return a redirect without an error, so those requests use curl.
        if request.url.startswith("https:") or request.expects_redirect:
            if request.body is None:
                return _curl_command(request)
            # Windows PowerShell strips double quotes from arguments, so the body is piped.
            return f"'{body}' | {_curl_command(request)} -d '@-'"
        command = f"Invoke-WebRequest -UseBasicParsing -Uri '{request.url}'"
        if request.body is None:
            return command
        return f"{command} -Method POST -ContentType 'application/json' -Body '{body}'"

    def _run(self, command: str) -> None:
        if not command.startswith("Invoke-WebRequest"):
            command = f"{command} {_CURL_OPTIONS}"
        with suppress(OSError):  # If PowerShell has exited, finish() reports it.
            self._commands.write(f"{command}\n".encode("ascii"))
            self._commands.flush()

    def finish(self) -> Response:
        """Read the result of the command from PowerShell and return the response."""
        line = self._results.readline()
        if not line:
            raise ScriptError("PowerShell exited unexpectedly")
        status, _, encoded = line.strip().partition(b" ")
        text = base64.b64decode(encoded).decode()
        if status == b"error":
            raise ScriptError(f"the request failed: {text}")
        return Response(int(status), text)

    def close(self) -> None:
        """Stop the PowerShell process."""
        self._session.kill()
        self._session.communicate()
