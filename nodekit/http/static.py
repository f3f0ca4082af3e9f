"""Static files of the dashboard.

The files come from the service's `dashboard` package and from nodekit's shared `dashboard`
directory. The Content Security Policy forbids external resources, inline scripts and inline styles,
so that user data can never be executed.
"""

from importlib.resources import files

from .errors import ApiError, Headers

DASHBOARD_HEADERS: Headers = (
    (
        "Content-Security-Policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; "
        "connect-src 'self'; img-src 'self'; base-uri 'none'; form-action 'none'; "
        "frame-ancestors 'none'",
    ),
    ("Referrer-Policy", "no-referrer"),
    ("Cache-Control", "no-cache"),
)
# The API viewer at /docs needs inline styles and images. Scripts stay restricted.
DOCS_HEADERS: Headers = tuple(
    (
        name,
        value.replace("style-src", "style-src 'unsafe-inline'").replace("img-src", "img-src data:"),
    )
    for name, value in DASHBOARD_HEADERS
)
_NODEKIT_PACKAGE = __name__.rsplit(".", 2)[0]
_CONTENT_TYPES = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
}


class StaticFiles:
    """An in-memory copy of a dashboard's files.

    `dashboard` names the service's dashboard package.
    """

    def __init__(self, dashboard: str) -> None:
        directories = files(_NODEKIT_PACKAGE).joinpath("dashboard"), files(dashboard)
        self._files = {
            file.name: file.read_bytes()
            for directory in directories
            for file in directory.iterdir()
            if file.name.rpartition(".")[2] in _CONTENT_TYPES
        }

    def find(self, name: str) -> tuple[bytes, str]:
        """Return a file's content and content type, or raise `ApiError` with status 404."""
        content = self._files.get(name)
        if content is None:
            raise ApiError(404, "No such file", file=name[:256])
        return content, _CONTENT_TYPES[name.rpartition(".")[2]]
