"""The HTTP API of a node, and the assembly of a member that serves it.

Read the modules in this order:

    member.py                The order of a start, the socket and the HTTP server.
    route_table.py           The routes, with their descriptions.
    routes.py                Their handlers, which call the node.
    schemas.py               Decodes and validates the requests.
    responses.py             Converts the node's results to response bodies and errors.
    documented_responses.py  The bodies that exist only for the OpenAPI document.
"""
