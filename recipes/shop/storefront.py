"""The shop's web process, which uses the asyncio clients. It keeps carts and accepts orders."""

import asyncio
import hmac
import logging
import os
import uuid
from collections.abc import AsyncIterator

import database
from aiohttp import web
from aiohttp.typedefs import Handler

from lock_manager import LockClient, LockError
from mesi_cache import CacheClient, CacheError
from message_queue import QueueClient, QueueError
from secure_store import SecureClient, SecureError

CART_TTL_S = 3600
BURST_S = 30  # How long the largest burst takes. A request can wait that long for earlier ones.

log = logging.getLogger("storefront")
routes = web.RouteTableDef()

# All requests share one client of each service. The addresses come from the environment.
locks = LockClient()
queue = QueueClient()
cache = CacheClient(timeout=BURST_S)
store = SecureClient()


@cache.memoize(ttl=600, prefix="shop:price")
async def find_price(product: str) -> int | None:
    """Return a product's price. One request queries the database, while the others wait for it."""
    log.info("loading the price of %r", product)
    return await asyncio.to_thread(database.find_price, product)


@routes.post(r"/carts/{customer:\w{1,32}}/items/{product:\w{1,32}}")
async def add_item(request: web.Request) -> web.Response:
    """Add a product to a customer's cart."""
    key, product = f"cart:{request.match_info['customer']}", request.match_info["product"]
    price = await find_price(product)
    if price is None:
        return web.json_response({"error": "No such product"}, status=404)
    # Without the lock, concurrent requests would overwrite each other's changes.
    async with locks.lock(key, wait=BURST_S):
        cart = await cache.get(key) or {"items": [], "total": 0}
        cart["order_id"] = uuid.uuid4().hex  # A changed cart needs a new idempotency key.
        cart["items"].append(product)
        cart["total"] += price
        await cache.set(key, cart, ttl=CART_TTL_S)
    return web.json_response(cart)


@routes.post(r"/carts/{customer:\w{1,32}}/checkout")
async def check_out(request: web.Request) -> web.Response:
    """Turn a cart into an order for the worker, and return a signed receipt."""
    key = f"cart:{request.match_info['customer']}"
    secret = await store.get("shop/receipt-key")  # Read at each use, so that it can be replaced.
    async with locks.lock(key, wait=BURST_S):
        cart = await cache.get(key)
        if cart is None:
            return web.json_response({"error": "The cart is empty"}, status=409)
        # If this process dies before the delete, the customer's retry creates no second order.
        await queue.produce("orders", cart, idempotency_key=cart["order_id"])
        await cache.delete(key)
    receipt = hmac.new(secret.value.encode(), cart["order_id"].encode(), "sha256").hexdigest()
    return web.json_response({**cart, "receipt": receipt}, status=202)


@routes.get("/orders/{order_id}")
async def show_order(request: web.Request) -> web.Response:
    """Return an order's tracking number, which is null until the order is shipped."""
    tracking = await asyncio.to_thread(database.find_tracking, request.match_info["order_id"])
    return web.json_response({"tracking": tracking})


@web.middleware
async def report_outages(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Respond with 503 if a service or the database fails. The clients have already retried."""
    try:
        return await handler(request)
    except (LockError, QueueError, CacheError, SecureError, database.Unavailable) as error:
        log.error("%s failed: %r", request.raw_path, error)
        return web.json_response({"error": "Try again later"}, status=503)


async def open_clients(_: web.Application) -> AsyncIterator[None]:
    """Keep the clients open until the last request has finished."""
    async with locks, queue, cache, store:
        if jwt_file := os.environ.get("SHOP_JWT_FILE"):
            await store.login_jwt("shop", jwt_file=jwt_file)  # The client repeats it as needed.
        yield


def main() -> None:
    """Serve requests until SIGTERM or Ctrl-C."""
    logging.basicConfig(level=logging.INFO, format="%(name)s: %(message)s")
    app = web.Application(middlewares=[report_outages])
    app.add_routes(routes)
    app.cleanup_ctx.append(open_clients)
    port = int(os.environ.get("SHOP_PORT", "8080"))
    web.run_app(app, host="127.0.0.1", port=port, backlog=2048, access_log=None)


if __name__ == "__main__":
    main()
