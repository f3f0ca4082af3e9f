"""A periodic check that the master key file would open the keyring at the next start."""

import asyncio
import logging

from secure_store.config import Config, ConfigError
from secure_store.storage.keyring import Keyring
from secure_store.vendor.nodekit.system.polling import next_poll_s

log = logging.getLogger(__name__)

CHECK_INTERVAL_S = 2.0
WARNING = (
    "The master key file does not open the keyring, so the next start would fail. Do not stop this "
    "node. See its log."
)


class MasterKeyMonitor:
    """The reporter of a master key file that is missing, unusable or replaced."""

    def __init__(self, config: Config, keyring: Keyring) -> None:
        self._path = path = config.master_key_path
        self._remedy = config.online_command("key", "rotate", "--master")
        self._keyring = keyring
        self._is_regular_file = path.is_file()  # A pipe can be read only once.
        self._problem = ""  # The result of the last check, or "" if that check passed.

    def readiness_warnings(self) -> list[str]:
        """Return a warning if the last check failed."""
        return [WARNING] if self._problem else []

    async def run(self) -> None:
        """Check the file until canceled."""
        while self._is_regular_file:
            await asyncio.sleep(next_poll_s(CHECK_INTERVAL_S))
            try:
                await asyncio.to_thread(self._keyring.check_master_file, self._path, self._remedy)
            except (ConfigError, OSError) as error:
                if str(error) != self._problem:
                    log.warning("the next start would fail: %s", error)
                self._problem = str(error)
            else:
                self._problem = ""
