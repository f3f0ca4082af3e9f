"""Every released Python name still exists and accepts the same arguments."""

import json
from pathlib import Path

from scripts.tests.released_api import describe

RELEASED = json.loads((Path(__file__).parent / "fixtures" / "released_api.json").read_text("utf-8"))


def test_released_names_and_parameters_still_exist():
    current = describe()
    assert sorted(RELEASED.keys() - current.keys()) == []
    changed = {
        name: (parameters, current[name])
        for name, parameters in RELEASED.items()
        if [parameter for parameter in current[name] if parameter in parameters] != parameters
    }
    assert changed == {}
