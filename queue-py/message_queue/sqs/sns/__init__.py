"""The part of the Amazon SNS API that delivers messages to SQS queues.

SNS shares its endpoint, its signatures and its message attributes with SQS. `protocol` converts its
requests and responses, and `actions` lists the actions. The handlers in `topics`, `subscriptions`
and `publishing` translate them into operations on the queue's own topics. `attributes` converts
the attributes of topics and subscriptions.

queue-py/docs/reference.md lists the supported features and the differences from SNS.
"""
