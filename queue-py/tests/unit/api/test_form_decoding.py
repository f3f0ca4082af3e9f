"""Forms of the SQS query protocol are decoded as the standard library decodes them."""

from urllib.parse import parse_qsl, urlencode

import pytest

from message_queue.sqs.errors import SqsError
from message_queue.sqs.query_protocol import read_form


def test_encoded_text_is_restored():
    text = "".join(map(chr, range(0x800))) + "€😀"
    assert read_form(urlencode({"MessageBody": text}).encode()) == {"MessageBody": text}


@pytest.mark.parametrize("form", ["a=100%&b=%zz%41", r"a=\n\x41\%41\\", "a=é+%C3%A9&&b&c=d=e", ""])
def test_unusual_forms_match_the_standard_library(form):
    assert read_form(form.encode()) == dict(parse_qsl(form, keep_blank_values=True))


@pytest.mark.parametrize("form", [b"a=%ff", b"a=\xff", b"a=1&" * 100_000], ids=len)
def test_invalid_form_is_rejected(form):
    with pytest.raises(SqsError):
        read_form(form)
