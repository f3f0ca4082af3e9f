"""The queue's dashboard, which every node serves at `/`.

* The banner names up to three queues that have an overdue job, whose leases keep expiring, or that
  have had no ack for 30 seconds because their consumers are missing or fail. Each backlog shows its
  evident cause.
* The ring is below the queues. Each sector is a partition, drawn in the color of its leader. The
  partition's other replicas are drawn further inside.
* Open a queue, for example at `/#orders`, to read its messages and dead letters, send a message,
  redrive or purge. A dead letter's row can redrive or delete that message alone, which needs
  `admin` too. A browser cannot open a queue named `.` or `..`.
* Below the ring, you can publish to topics and manage their subscriptions.
* With 10,000 queues, the table is refreshed about every 20 seconds. A search is immediate.

This package holds the static files. Those that all services share are in nodekit.
"""
