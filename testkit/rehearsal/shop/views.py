"""The pages of the Django site. Each one uses one service."""

import logging
import os
from collections.abc import Callable

from botocore.exceptions import BotoCoreError, ClientError
from django.http import HttpRequest, JsonResponse
from django.urls import URLPattern, path
from kombu.exceptions import OperationalError

import lock_manager
import mesi_cache
import message_queue
import secure_store

from . import LEASE_S
from .clients import locks, queue, store, with_login
from .tasks import submit

SERVICE_ERRORS = (
    lock_manager.LockError,
    message_queue.QueueError,
    mesi_cache.CacheError,
    secure_store.SecureError,
    BotoCoreError,
    ClientError,
    OperationalError,
    ConnectionError,
)

log = logging.getLogger(__name__)
urlpatterns: list[URLPattern] = []


def page(function: Callable[[HttpRequest], object]) -> None:
    """Serve a function's result as JSON under its name, or status 503 if a service fails."""

    def view(request: HttpRequest) -> JsonResponse:
        try:
            return JsonResponse({"result": function(request)})
        except SERVICE_ERRORS as error:
            log.warning("/%s failed: %r", function.__name__, error)
            return JsonResponse({"error": f"{type(error).__name__}: {error}"}, status=503)

    urlpatterns.append(path(function.__name__, view))


@page
def health(request: HttpRequest) -> str:
    """Report that the site has started."""
    return "ok"


@page
def login(request: HttpRequest) -> None:
    """Start a session with an empty cart."""
    request.session["cart"] = 0


@page
def cart(request: HttpRequest) -> object:
    """Read or change the cart in the visitor's session. Return None if the session is lost."""
    session, key = request.session, request.session.session_key
    if "cart" not in session:
        # Django hides the cache's errors while it loads a session, but exists() does not.
        if session.exists(key):
            raise ConnectionError("The session exists, but could not be loaded.")
        return None
    if request.method == "POST":
        session["cart"] = int(request.body)
        # Save it here, because an outage in the middleware would be an unhandled error.
        session.modified = False
        session.save()
    return session["cart"]


@page
def voucher(request: HttpRequest) -> object:
    """Read or change a customer's voucher code, which is a secret."""
    key = f"shop/vouchers/{request.GET['customer']}"
    if request.method == "POST":
        with_login(lambda: store.set(key, int(request.body)))
        return int(request.body)
    try:
        return with_login(lambda: store.get(key)).value
    except secure_store.NotFound:
        return None


@page
def reserve(request: HttpRequest) -> int:
    """Lock this process's share of the stock, and return the fencing token."""
    with locks.lock(f"stock-{os.getpid()}", ttl=LEASE_S) as held:
        return held.fencing_token


@page
def order(request: HttpRequest) -> None:
    """Pass an order to the Celery workers."""
    submit(int(request.body))


@page
def mail(request: HttpRequest) -> None:
    """Pass a message to the mailer."""
    queue.produce("mail", int(request.body))
