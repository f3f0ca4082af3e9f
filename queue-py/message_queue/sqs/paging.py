"""The division of a listing into pages, for the `NextToken` parameter of SQS and SNS."""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable

from message_queue.sqs.errors import invalid_parameter


def split_page(keys: Iterable[str], size: int, token: str) -> tuple[list[str], dict[str, str]]:
    """Return the sorted keys that follow the one in `token`, and the field for the next page.

    The second result is empty on the last page.
    """
    try:
        after = urlsafe_b64decode(token).decode()
    except ValueError:
        raise invalid_parameter("Invalid NextToken.") from None
    remaining = sorted(key for key in keys if key > after)
    if len(remaining) <= size:
        return remaining, {}
    return remaining[:size], {"NextToken": urlsafe_b64encode(remaining[size - 1].encode()).decode()}
