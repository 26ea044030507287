# Cases for `promtool test rules`: the alerts that Prometheus derives alone. A check without
# `exp_alerts` expects none. Jobs that no check names must stay quiet.
rule_files:
  - ../../../../deploy/monitoring/rules.yml
  - ../../../../deploy/monitoring/alerts.yml
evaluation_interval: 1m
group_eval_order: [coracle.records, coracle.symptoms, coracle.problems]
tests:
  - name: failures page although they move to another node, and refusals do not
    interval: 1m
    input_series:
      - series: coracle_requests_total{job="kv",instance="a"}
        values: 0+1000x60
      - series: coracle_requests_total{job="kv",instance="a",reason="NO_QUORUM"}
        values: 0+100x2 stale
      - series: coracle_requests_total{job="kv",instance="b",reason="NO_QUORUM"}
        values: _ _ 0+100x8 800+0x50
      - series: coracle_requests_total{job="refusals",instance="a",reason="NOT_LEADER"}
        values: 0+1000x60
      - series: coracle_requests_total{job="refusals",instance="a",reason="RATE_LIMITED"}
        values: 0+1000x60
      - series: coracle_requests_total{job="refusals",instance="a",reason="INVALID_ARGUMENT"}
        values: 0+1000x60
      - series: coracle_requests_total{job="idle",instance="a",reason="INTERNAL"}
        values: 0+1x5 5+0x55
    alert_rule_test:
      - eval_time: 2m
        alertname: CoracleErrors
      - eval_time: 3m
        alertname: CoracleErrors
        exp_alerts:
          - exp_labels: {job: kv, severity: critical, problem: errors}
            exp_annotations:
              summary: "Requests fail faster than an objective of 99.9 % allows."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#errors"
      - eval_time: 30m
        alertname: CoracleErrors
        exp_alerts:
          - exp_labels: {job: kv, severity: critical, problem: errors}
            exp_annotations:
              summary: "Requests fail faster than an objective of 99.9 % allows."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#errors"
      - eval_time: 41m
        alertname: CoracleErrors

  - name: a slow burn pages, and a rate within the objective does not
    interval: 1m
    input_series:
      - series: coracle_requests_total{job="kv",instance="a"}
        values: 0+9900x10
      - series: coracle_requests_total{job="kv",instance="a",reason="OVERLOADED"}
        values: 0+100x10
      - series: coracle_requests_total{job="good",instance="a"}
        values: 0+9950x10
      - series: coracle_requests_total{job="good",instance="a",reason="OVERLOADED"}
        values: 0+50x10
    alert_rule_test:
      - eval_time: 10m
        alertname: CoracleErrors
        exp_alerts:
          - exp_labels: {job: kv, severity: critical, problem: errors}
            exp_annotations:
              summary: "Requests fail faster than an objective of 99.9 % allows."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#errors"

  - name: after good hours, an outage pages within minutes, and a restart does not
    interval: 1m
    input_series:
      - series: coracle_requests_total{job="kv",instance="a"}
        values: 0+1000x200
      - series: coracle_requests_total{job="kv",instance="a",reason="NO_QUORUM"}
        values: 0+0x180 250+250x3 1000+0x15
      - series: coracle_requests_total{job="restart",instance="a"}
        values: 0+1000x180 stale 0+1000x18
      - series: coracle_requests_total{job="restart",instance="b"}
        values: 0+1000x200
      - series: coracle_requests_total{job="restart",instance="b",reason="UNREACHABLE"}
        values: 0+0x180 200+0x19
    alert_rule_test:
      - eval_time: 185m
        alertname: CoracleErrors
      - eval_time: 186m
        alertname: CoracleErrors
        exp_alerts:
          - exp_labels: {job: kv, severity: critical, problem: errors}
            exp_annotations:
              summary: "Requests fail faster than an objective of 99.9 % allows."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#errors"
      - eval_time: 190m
        alertname: CoracleErrors

  - name: slow gets and puts warn, and slow scans or a slow minute do not
    interval: 1m
    input_series:
      - series: coracle_request_duration_seconds_bucket{job="kv",method="Put",le="0.25"}
        values: 0+980x20
      - series: coracle_request_duration_seconds_count{job="kv",method="Put"}
        values: 0+1000x20
      - series: coracle_request_duration_seconds_bucket{job="scans",method="Scan",le="0.25"}
        values: 0+0x20
      - series: coracle_request_duration_seconds_count{job="scans",method="Scan"}
        values: 0+1000x20
      - series: coracle_request_duration_seconds_bucket{job="restart",method="Get",le="0.25"}
        values: 0 500+1000x19
      - series: coracle_request_duration_seconds_count{job="restart",method="Get"}
        values: 0+1000x20
    alert_rule_test:
      - eval_time: 10m
        alertname: CoracleSlow
      - eval_time: 11m
        alertname: CoracleSlow
        exp_alerts:
          - exp_labels: {job: kv, severity: warning, problem: slow}
            exp_annotations:
              summary: "2% of gets and puts take over 250 ms."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#slow"

  - name: a filling disk warns, and a steady or mostly empty one does not
    interval: 1m
    input_series:
      - series: coracle_disk_free_bytes{job="kv",instance="a"}
        values: 3e11-1e8x62
      - series: coracle_disk_total_bytes{job="kv",instance="a"}
        values: 1e12+0x62
      - series: coracle_disk_free_bytes{job="kv",instance="steady"}
        values: 3e11-1e6x62
      - series: coracle_disk_total_bytes{job="kv",instance="steady"}
        values: 1e12+0x62
      - series: coracle_disk_free_bytes{job="kv",instance="empty"}
        values: 9e11-1e9x62
      - series: coracle_disk_total_bytes{job="kv",instance="empty"}
        values: 1e12+0x62
    alert_rule_test:
      - eval_time: 60m
        alertname: CoracleDiskFilling
      - eval_time: 61m
        alertname: CoracleDiskFilling
        exp_alerts:
          - exp_labels: {job: kv, instance: a, severity: warning, problem: disk_filling}
            exp_annotations:
              summary: "a: The disk is filling, and has 273.7GiB left."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#disk_filling"

  - name: a nearly full disk warns without a trend, and a small one does not
    interval: 1m
    input_series:
      - series: coracle_disk_free_bytes{job="kv",instance="a"}
        values: 2147483648+0x62
      - series: coracle_disk_total_bytes{job="kv",instance="a"}
        values: 1e12+0x62
      - series: coracle_disk_free_bytes{job="kv",instance="small"}
        values: 2e9+0x62
      - series: coracle_disk_total_bytes{job="kv",instance="small"}
        values: 3e9+0x62
    alert_rule_test:
      - eval_time: 59m
        alertname: CoracleDiskFilling
      - eval_time: 60m
        alertname: CoracleDiskFilling
        exp_alerts:
          - exp_labels: {job: kv, instance: a, severity: warning, problem: disk_filling}
            exp_annotations:
              summary: "a: The disk is filling, and has 2GiB left."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#disk_filling"

  - name: a silent node warns, and a restart or another program does not
    interval: 1m
    input_series:
      - series: up{job="pods",instance="a"}
        values: 1 0+0x20
      - series: coracle_build_info{job="pods",instance="a"}
        values: 1 stale
      - series: up{job="pods",instance="restart"}
        values: 1 0 0 1+0x18
      - series: coracle_build_info{job="pods",instance="restart"}
        values: 1 stale _ 1+0x18
      - series: up{job="pods",instance="other"}
        values: 1 0+0x20
    alert_rule_test:
      - eval_time: 5m
        alertname: CoracleNotScraped
      - eval_time: 6m
        alertname: CoracleNotScraped
        exp_alerts:
          - exp_labels: {job: pods, instance: a, severity: warning, problem: not_scraped}
            exp_annotations:
              summary: "a: Prometheus cannot scrape the node."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#not_scraped"
      - eval_time: 4m
        alertname: CoracleNoNodeScraped

  - name: a cluster whose targets have vanished pages
    interval: 1m
    input_series:
      - series: up{job="kv",instance="a"}
        values: 1 stale
      - series: coracle_build_info{job="kv",instance="a"}
        values: 1 stale
    alert_rule_test:
      - eval_time: 3m
        alertname: CoracleNoNodeScraped
      - eval_time: 4m
        alertname: CoracleNoNodeScraped
        exp_alerts:
          - exp_labels: {job: kv, severity: critical, problem: not_scraped}
            exp_annotations:
              summary: "Prometheus reaches no node of the cluster."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#not_scraped"

  - name: a crash loop warns, and an upgrade with its rollback or another program does not
    interval: 1m
    input_series:
      - series: process_start_time_seconds{job="kv",instance="a"}
        values: 0+60x6
      - series: coracle_build_info{job="kv",instance="a"}
        values: 1+0x6
      - series: process_start_time_seconds{job="kv",instance="upgraded"}
        values: 0 60 60 180+0x3
      - series: coracle_build_info{job="kv",instance="upgraded"}
        values: 1+0x6
      - series: process_start_time_seconds{job="kv",instance="other"}
        values: 0+60x6
    alert_rule_test:
      - eval_time: 4m
        alertname: CoracleRestarting
      - eval_time: 5m
        alertname: CoracleRestarting
        exp_alerts:
          - exp_labels: {job: kv, instance: a, severity: warning, problem: node_down}
            exp_annotations:
              summary: "a: The node keeps restarting."
              runbook_url: "file:///usr/share/doc/coracle/runbooks.md#node_down"
