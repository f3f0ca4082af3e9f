"""A file that remembers how far each peer's log reached, across restarts of this node.

A node that was rolled back by a snapshot of its file system has no local evidence of that. Its
peers report the last log end that they saw (see `Heartbeat.peer_log_end`). Without this file, a
peer would forget that value when it restarts.

The file is only evidence. It is not synced, and losing it costs nothing but the detection.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from message_queue.core.replication.step import Peer
from message_queue.core.sequence_sets import Count
from message_queue.vendor.nodekit.system import files

log = logging.getLogger(__name__)

FILE_NAME: Final = "peer_log_ends.json"
SAVE_INTERVAL_S: Final = 1.0

_decoder: Final = msgspec.json.Decoder(dict[int, tuple[Count, Count]])


class PeerLogEnds:
    """The stored (incarnation, log end) of each peer, by position.

    Creating an instance reads the file in `directory` and passes its values to `peers`.
    """

    def __init__(self, directory: Path, peers: Mapping[int, Peer]) -> None:
        self._path = directory / FILE_NAME
        self._peers = peers
        self._saved: dict[int, tuple[int, int]] = {}
        try:
            self._saved = _decoder.decode(self._path.read_bytes())
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            log.info("ignoring %s: %s", self._path, error)
        for position, peer in peers.items():
            peer.stored_log_end = self._saved.get(position, (0, 0))

    async def save_periodically(self) -> None:
        """Write the file whenever a peer's log has grown, until the task is canceled."""
        while True:
            await asyncio.sleep(SAVE_INTERVAL_S)
            log_ends = {
                position: (peer.incarnation, peer.log_end)
                if peer.log_end
                else self._saved.get(position, (0, 0))
                for position, peer in self._peers.items()
            }
            if log_ends == self._saved:
                continue
            try:
                await asyncio.to_thread(self._write, msgspec.json.encode(log_ends))
            except OSError as error:  # The store reports a full or broken disk.
                log.debug("cannot write %s: %s", self._path, error)
            else:
                self._saved = log_ends

    def _write(self, content: bytes) -> None:
        temporary = self._path.with_suffix(".tmp")
        temporary.write_bytes(content)
        files.replace(temporary, self._path)
