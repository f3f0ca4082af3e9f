"""The reference of the HTTP API, which a node serves at `/docs`.

Read the modules in this order:

```
openapi.py       defining a route, and building the document
responses.py     the schemas of response bodies
descriptions.py  the text of each operation
```
"""
