# An example of an alert for a producer that has stopped. Adapt the queue, the 30 minutes and the office hours, which are in UTC.
groups:
  - name: raftq-producers
    rules:
      - alert: OrdersAreSilent
        expr: >-
          max by (job, cluster, queue) (increase(raftq_queue_messages_enqueued_total{job="raftq-queues", queue="orders"}[30m])) == 0
          and on () (hour() >= 9 < 17) and on () (day_of_week() >= 1 <= 5)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The queue {{ $labels.queue }} has had no new message for 30 minutes.
