"""A compatibility layer that serves the Amazon SQS API.

`dispatch` identifies the protocol and the action of a request, and authenticates it. The handlers
in `sending`, `receiving`, `queues` and `move_tasks` translate the action into operations on
`NodeService`. `messages` and `attributes` convert between the two data models. `declarations`
creates the queues and topics of `--queues_file`, which may have SQS and SNS attributes.

This layer has no storage of its own. SQS-specific properties of a queue, such as its tags, are
stored under `sqs` in the queue's settings. Those of a message are stored in headers whose names
begin with `AWS.`.

Many error messages copy the wording of SQS, including its grammar.

List each difference from SQS in queue-py/docs/coming-from-sqs.md or queue-py/docs/reference.md.
"""
