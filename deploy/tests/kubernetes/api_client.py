"""A minimal client of the Kubernetes API, for the kubelet stand-in."""

import json


class ApiError(Exception):
    """An error response from the API server."""


class ApiClient:
    """A wrapper for an aiohttp session that has the API server's URL and credentials."""

    def __init__(self, session):
        self.session = session

    async def request(self, method, path, body=None, *, allow=()):
        """Return the response's JSON body, or None if its error status is in `allow`."""
        content_type = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {"Content-Type": f"application/{content_type}"}
        async with self.session.request(method, path, json=body, headers=headers) as response:
            if response.ok:
                return await response.json()
            if response.status in allow:
                return None
            raise ApiError(f"{method} {path}: {await response.text()}")

    async def get(self, namespace, resource, name):
        """Return an object of the core API group, or None if it does not exist."""
        path = f"/api/v1/namespaces/{namespace}/{resource}/{name}"
        return await self.request("GET", path, allow=[404])

    async def watch(self, resource):
        """Yield the event type and the object, first for existing objects and then for changes."""
        listing = await self.request("GET", f"/api/v1/{resource}")
        for item in listing["items"]:
            yield "ADDED", item
        query = {"watch": "true", "allowWatchBookmarks": "true"}
        query["resourceVersion"] = listing["metadata"]["resourceVersion"]
        while True:
            async with self.session.get(f"/api/v1/{resource}", params=query) as response:
                response.raise_for_status()
                async for line in response.content:
                    event = json.loads(line)
                    if event["type"] == "ERROR":
                        raise ApiError(f"Cannot watch {resource}: {event['object']}")
                    query["resourceVersion"] = event["object"]["metadata"]["resourceVersion"]
                    if event["type"] != "BOOKMARK":
                        yield event["type"], event["object"]
