# Prometheus recording rules for alerts.yml and dashboard.json.
# A cluster is a pair of `job` and `namespace`; the latter may be absent.
groups:
  - name: coracle.records
    rules:
      # The targets that are Coracle nodes, whatever their job is called.
      - record: instance:coracle_scraped:max1d
        expr: max by (job, namespace, instance) (max_over_time(coracle_build_info[1d]))
      - record: job:coracle_slow_requests:ratio5m
        expr: |
          1 -
          sum by (job, namespace) (rate(coracle_request_duration_seconds_bucket{method=~"Get|Put",le="0.25"}[5m]))
          /
          sum by (job, namespace) (rate(coracle_request_duration_seconds_count{method=~"Get|Put"}[5m]))

      # Requests that the service failed to serve. On nodes up to 0.6.0, a reason has no series
      # until it first occurs, so `or` supplies the zero.
      # ./x fix generates the rest of this file.
      - record: job:coracle_request_failures:increase5m
        expr: |
          sum by (job, namespace) (increase(coracle_requests_total{reason=~"NO_QUORUM|OVERLOADED|WRITE_STALLED|CLOCK_OUT_OF_BOUND|OUTCOME_UNKNOWN|UNREACHABLE|DEADLINE_NOT_APPLIED|NOT_INITIALIZED|DISK_FULL|CORRUPTION|INTERNAL"}[5m]))
          or 0 * sum by (job, namespace) (increase(coracle_requests_total[5m]))
      - record: job:coracle_request_failures:ratio5m
        expr: |
          job:coracle_request_failures:increase5m
          / sum by (job, namespace) (increase(coracle_requests_total[5m]))
      - record: job:coracle_request_failures:increase30m
        expr: |
          sum by (job, namespace) (increase(coracle_requests_total{reason=~"NO_QUORUM|OVERLOADED|WRITE_STALLED|CLOCK_OUT_OF_BOUND|OUTCOME_UNKNOWN|UNREACHABLE|DEADLINE_NOT_APPLIED|NOT_INITIALIZED|DISK_FULL|CORRUPTION|INTERNAL"}[30m]))
          or 0 * sum by (job, namespace) (increase(coracle_requests_total[30m]))
      - record: job:coracle_request_failures:ratio30m
        expr: |
          job:coracle_request_failures:increase30m
          / sum by (job, namespace) (increase(coracle_requests_total[30m]))
      - record: job:coracle_request_failures:increase1h
        expr: |
          sum by (job, namespace) (increase(coracle_requests_total{reason=~"NO_QUORUM|OVERLOADED|WRITE_STALLED|CLOCK_OUT_OF_BOUND|OUTCOME_UNKNOWN|UNREACHABLE|DEADLINE_NOT_APPLIED|NOT_INITIALIZED|DISK_FULL|CORRUPTION|INTERNAL"}[1h]))
          or 0 * sum by (job, namespace) (increase(coracle_requests_total[1h]))
      - record: job:coracle_request_failures:ratio1h
        expr: |
          job:coracle_request_failures:increase1h
          / sum by (job, namespace) (increase(coracle_requests_total[1h]))
      - record: job:coracle_request_failures:increase6h
        expr: |
          sum by (job, namespace) (increase(coracle_requests_total{reason=~"NO_QUORUM|OVERLOADED|WRITE_STALLED|CLOCK_OUT_OF_BOUND|OUTCOME_UNKNOWN|UNREACHABLE|DEADLINE_NOT_APPLIED|NOT_INITIALIZED|DISK_FULL|CORRUPTION|INTERNAL"}[6h]))
          or 0 * sum by (job, namespace) (increase(coracle_requests_total[6h]))
      - record: job:coracle_request_failures:ratio6h
        expr: |
          job:coracle_request_failures:increase6h
          / sum by (job, namespace) (increase(coracle_requests_total[6h]))
