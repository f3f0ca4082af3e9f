"""All four services inherit nodekit's common settings, so a new one needs a single edit."""

from importlib import import_module

import pytest


@pytest.mark.parametrize(
    ("package", "max_body_bytes"),
    [
        ("lock_manager", 1 << 20),
        ("message_queue", 1 << 20),
        ("mesi_cache", 1 << 20),
        ("secure_store", 2 << 20),
    ],
)
def test_service_inherits_the_common_settings_with_its_own_defaults(package, max_body_bytes):
    settings = import_module(f"{package}.vendor.nodekit.config.settings")
    config_class = import_module(f"{package}.config").Config
    assert issubclass(config_class, settings.CommonConfig)

    def load(*flags):
        argv = ["--id=a", "--addr=127.0.0.1:8000", *flags]
        return settings.load(config_class, argv, {}, "UNUSED", "")

    assert load().max_body_bytes == max_body_bytes
    assert load("--max_body_bytes=5").max_body_bytes == 5
    assert load().data_dir.parts == ("data", "a")
    assert load("--classroom").log_level == "lecture"
