"""Names that could be imported from `secure_store.client` and `secure_store.trust` still work."""

from importlib import import_module

import pytest

from secure_store.client import Answer, Broken, NodeContext, Trust, to_json


def test_node_context_is_the_type_of_a_trusts_contexts() -> None:
    assert isinstance(Trust().context(), NodeContext)
    assert import_module("secure_store.trust").NodeContext is NodeContext


def test_to_json_encodes_values_and_names_the_invalid_one() -> None:
    assert to_json({"n": [1]}, "value") == b'{"n":[1]}'
    with pytest.raises(TypeError, match="value"):
        to_json({1: 2}, "value")


def test_outcomes_keep_their_attributes() -> None:
    assert Broken("no response", definite=False).definite is False
    assert import_module("secure_store.outcomes").Answer is Answer
