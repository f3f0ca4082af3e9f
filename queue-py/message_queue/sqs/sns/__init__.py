"""The part of the Amazon SNS API that delivers messages to SQS queues.

## Supported features

* Creating, listing, tagging and deleting standard and FIFO topics, with
  `ContentBasedDeduplication`, `FifoThroughputScope` and `MaximumMessageSize`.
* Subscriptions with the `sqs` protocol for an existing queue, with `RawMessageDelivery` and a
  `FilterPolicy` on the message attributes or the body.
* `Publish` and `PublishBatch`, with `Subject`, `MessageStructure`, up to 100 message attributes,
  and up to 1 MiB.

`DisplayName`, `DeliveryPolicy`, `TracingConfig` and the `…Feedback…` attributes are stored without
effect. So are the attributes for encryption, signatures and policies, and a subscription's
`RedrivePolicy`. The native API shows `SqsManagedSseEnabled`, `KmsMasterKeyId` and
`SignatureVersion` with the prefix `ignored.`. Every other action, protocol and attribute is
rejected with an error that names it.

## Differences from SNS

* `MaximumMessageSize` is 1 MiB by default, where SNS has 256 KiB. As in SNS, it limits a message
  and the total of a batch.
* Filters compare numbers exactly, instead of to five decimal places.
* A raw copy keeps all its message attributes, where SNS drops a copy that has more than ten.
* A FIFO topic returns no `SequenceNumber`.
* The envelope has `"Signature": "UNSIGNED"` and `"SignatureVersion": "0"`. Its `SigningCertURL` and
  `UnsubscribeURL` point to `sns.invalid`, which does not exist. Parsers such as the
  `SnsNotificationModel` of Powertools for AWS Lambda accept it, but a signature check always fails.

## How a queue receives a message

A message from a topic obeys the delay and the retention period of the queue that receives it, but
not its `MaximumMessageSize`. If a message with control characters is delivered raw, older SDKs that
use SQS's XML protocol receive U+FFFD in their place.

The queue's type decides whether a group is delivered in order, to one consumer at a time:

* A queue whose name ends in `.fifo` orders the groups of every topic.
* A standard queue orders no groups if SQS created it, if it is declared with `sqs`, or if its
  subscription has `must_exist` because SNS created it.
* Any other queue orders the groups of a FIFO topic, but not those of a standard topic.

A message from the native `/publish` never has an envelope, and its group is ordered in every queue.

## Implementation

SNS shares its endpoint, its signatures and its message attributes with SQS. `protocol` converts its
requests and responses, and `actions` lists the actions. The handlers in `topics`, `subscriptions`
and `publishing` translate them into operations on the queue's own topics. `attributes` converts
the attributes of topics and subscriptions.
"""
