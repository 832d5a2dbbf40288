# Alerts that take days, looked at every ten minutes.
rule_files: [../recording.yml, ../alerts.yml]
# Recording rules first: promtool takes groups in random order, and between two looks a sample is older than it still sees.
group_eval_order: [a3-recording, a3-availability, a3-service, a3-healing, a3-storage, a3-clocks, a3-membership, a3-process]
evaluation_interval: 10m
tests:
  - name: A3ScrubOverdue fires
    interval: 10m
    input_series:
      - {series: 'a3_scrub_last_success_timestamp_seconds{job="a3", instance="n1"}', values: '0x320'}
      - {series: 'process_start_time_seconds{job="a3", instance="n1"}', values: '0x320'}
    alert_rule_test:
      - eval_time: 52h
        alertname: A3ScrubOverdue
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'n1 has not verified its rows for two days'
              description: 'The daily scrub, which verifies every row on n1, has not completed for two days.'
              runbook_url: docs/runbooks/scrub-overdue.md
  - name: A3ScrubOverdue stays quiet
    interval: 10m
    input_series:
      - {series: 'a3_scrub_last_success_timestamp_seconds{job="a3", instance="n1"}', values: '0+600x320'}
      - {series: 'process_start_time_seconds{job="a3", instance="n1"}', values: '0x320'}
    alert_rule_test:
      - eval_time: 52h
        alertname: A3ScrubOverdue
        exp_alerts: []
  - name: A3TombstonesWait fires
    interval: 10m
    input_series:
      - {series: 'a3_tombstones_waiting_members{job="a3", instance="n1"}', values: '1x320'}
      - {series: 'a3_tombstones_oldest_age_seconds{job="a3", instance="n1"}', values: '0+600x320'}
    alert_rule_test:
      - eval_time: 50h
        alertname: A3TombstonesWait
        exp_alerts:
          - exp_labels: {severity: warning, job: a3, instance: n1}
            exp_annotations:
              summary: 'A member is blocking the tombstone purge on n1'
              description: 'n1 has tombstones that are two days old, twice GC_GRACE (24 h). It is waiting for 1 of the members before it can purge them. GET /tombstones lists the reasons.'
              runbook_url: docs/runbooks/tombstones-wait.md
  - name: A3TombstonesWait stays quiet
    interval: 10m
    input_series:
      - {series: 'a3_tombstones_waiting_members{job="a3", instance="n1"}', values: '0x320'}
      - {series: 'a3_tombstones_oldest_age_seconds{job="a3", instance="n1"}', values: '0+600x320'}
    alert_rule_test:
      - eval_time: 50h
        alertname: A3TombstonesWait
        exp_alerts: []
  - name: A3TombstonesWait stays quiet while they are young
    interval: 10m
    input_series:
      - {series: 'a3_tombstones_waiting_members{job="a3", instance="n1"}', values: '1x320'}
      - {series: 'a3_tombstones_oldest_age_seconds{job="a3", instance="n1"}', values: '0+500x320'}
    alert_rule_test:
      - eval_time: 50h
        alertname: A3TombstonesWait
        exp_alerts: []
