"""A compatibility layer that serves the Amazon SQS API.

The guide "Coming from SQS" (`queue-py/docs/coming-from-sqs.md`) covers the setup and the main
differences. The following sections have the rarer rules.

## Minor differences from SQS

Requests:

* An SQS request may be seven times as large as `--max_body_bytes`, up to 7 MiB, to allow for escape
  sequences. Lowering that flag therefore also lowers the largest possible message.
* Sending to a queue that has reached its `max_length` fails with `RequestThrottled`.
* `AddPermission` and `RemovePermission` are rejected.
* Presigned URLs are not supported, and a browser cannot change anything with a GET request.
* A change to a queue's attributes takes up to a second to reach the other nodes.

Receiving and deleting:

* When a node is stopped, its long polls end normally with no messages, so a rolling restart does
  not disturb workers.
* `ReceiveRequestAttemptId` is ignored.
* From the second delivery on, `ApproximateFirstReceiveTimestamp` is the time at which the message
  was sent.
* The `SequenceNumber` of a FIFO queue starts again after 16,384 elections of its partition.
* A body that was produced as a JSON value other than a string reaches an SDK as JSON text.
* In XML responses, control characters are replaced with U+FFFD.
* A delete is rejected if the message has moved to its dead-letter queue, or if the receipt handle
  of a FIFO queue has expired.

Dead letters:

* A message reaches its dead-letter queue shortly after the receive that moves it has returned. Use
  a long poll to wait for it.
* If the node that runs a move task stops, the task becomes `FAILED` after 30 seconds. Start it
  again.

## Access keys and their rights

With a tokens file, a request needs either a bearer token or a Signature Version 4 whose timestamp
is within 15 minutes of the node's clock. To replace a key, add a new one, restart the programs with
it, and then revoke the old one.

| `right` | Permitted actions, besides `Get…` and `List…` |
| --- | --- |
| `read` | None |
| `send` | `SendMessage`, `Publish` and their batch forms |
| `receive` | The other actions on messages, and the actions on subscriptions |
| `write` | Those of `send` and `receive`, `CreateQueue` and `CreateTopic` |
| `admin` | All |

A `send`, `receive` or `write` key may also create, tag, untag and set the attributes of a queue or
topic if the request changes nothing. Frameworks such as dramatiq-sqs repeat these at every start.

Without `admin`, `CreateQueue` changes an existing queue only if its first message created it and
nothing has subscribed or configured it since. Otherwise, different attributes fail with
`QueueNameExists`. With `admin` or without a tokens file, it also sets the attributes of a declared
queue that still has the default settings.

## Celery

Celery encodes a task in base64 twice, so its arguments can have about 580 KB, as with SQS itself.
The transport option `"sqs_base64_encoding": False` raises that to about 780 KB.

A busy worker can take more than 30 s to shut down, because of a wait within Celery's process pool.
Celery does not start its remote control on the SQS transport.

For Celery's `Broadcast` queues, add `"supports_fanout": True` to `broker_transport_options`, and
send each task with `declare=[queue.exchange]`. Without that argument, kombu 5.7 drops the task
before it reaches any server. With a tokens file, the workers need an `admin` key, because they set
the `Policy` of their queues.

## Implementation

`dispatch` identifies the protocol and the action of a request, and authenticates it. The handlers
in `sending`, `receiving`, `queues` and `move_tasks` translate the action into operations on
`api.service.Service`. `messages` and `attributes` convert between the two data models.

This layer has no storage of its own. SQS-specific properties of a queue, such as its tags, are
stored under `sqs` in the queue's settings. Those of a message are stored in headers whose names
begin with `AWS.`.

Many error messages copy the wording of SQS, including its grammar.
"""
